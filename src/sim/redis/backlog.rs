//! A list, a hash, a sorted set and a stream, each larger than a chunk, so that snapshots and moves
//! copy them in chunks while they change. One script keeps the newest jobs in all four, and checks
//! every element.

use std::sync::atomic::{AtomicU64, Ordering};

use keyspace::limits::CHUNK_BYTES;

use crate::sim::redis::client::SimClient;
use crate::sim::redis::request::{Method, SimOutcome, numbers};

const JOB_BYTES: usize = 2000;
const JOBS: usize = CHUNK_BYTES / JOB_BYTES + 5;

/// Returns the number of the newest job, or an error.
const SCRIPT: &str = "local jobs, bytes = tonumber(ARGV[1]), tonumber(ARGV[2])
local function job(id) return id .. string.rep('.', bytes) end
local list, hash, zset, stream = '{b}list', '{b}hash', '{b}zset', '{b}stream'
local id
repeat
  id = redis.call('INCR', KEYS[1])
  redis.call('RPUSH', list, job(id))
  redis.call('HSET', hash, id, job(id))
  redis.call('ZADD', zset, id, job(id))
  redis.call('XADD', stream, 'MAXLEN', jobs, id, 'job', job(id))
until id >= jobs
if id > jobs then
  redis.call('LPOP', list)
  redis.call('HDEL', hash, id - jobs)
  redis.call('ZPOPMIN', zset)
end
local listed, sorted = redis.call('LRANGE', list, 0, -1), redis.call('ZRANGE', zset, 0, -1)
local entries = redis.call('XRANGE', stream, '-', '+')
assert(#listed == jobs and #sorted == jobs and #entries == jobs, 'a length is wrong')
assert(redis.call('HLEN', hash) == jobs, 'the length of the hash is wrong')
for at = 1, jobs do
  local text = job(id - jobs + at)
  assert(listed[at] == text and sorted[at] == text and entries[at][2][2] == text, 'a job is wrong')
  assert(redis.call('HGET', hash, id - jobs + at) == text, 'a field is wrong')
end
return id";

/// The workload.
#[derive(Default)]
pub(super) struct JobBacklog {
    /// The newest acknowledged job.
    newest: AtomicU64,
}

impl JobBacklog {
    /// Adds a job.
    pub(super) async fn act(&self, client: &mut SimClient<'_>) {
        let before = self.newest.load(Ordering::SeqCst);
        let request = client.request(Method::Alone, vec![command()]);
        if let SimOutcome::Done(replies) = client.send_one(request).await {
            self.check(client, before, numbers(&replies[0])[0]);
        }
    }

    /// Checks the final state.
    pub(super) async fn read_all(&self, client: &mut SimClient<'_>) {
        let before = self.newest.load(Ordering::SeqCst);
        let replies = client.insist(Method::Alone, &[command()]).await;
        self.check(client, before, numbers(&replies[0])[0]);
    }

    fn check(&self, client: &SimClient<'_>, before: u64, id: u64) {
        if id <= before {
            client.shared.report(format!("job-lost: job {id} was added after job {before}"));
        }
        self.newest.fetch_max(id, Ordering::SeqCst);
    }
}

/// Spaces separate arguments, so the script has tabs.
fn command() -> String {
    format!("EVAL {} 1 {{b}}id {JOBS} {JOB_BYTES}", SCRIPT.replace([' ', '\n'], "\t"))
}
