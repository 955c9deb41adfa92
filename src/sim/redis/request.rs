//! Commands that must take effect atomically, the ways to send them, and what their replies mean.

use std::fmt;

use keyspace::redis::error::UNAVAILABLE;
use keyspace::redis::reply::Reply;

use crate::sim::config::Limit;
use crate::sim::random::{below, percent};

/// Executes each argument as a command, and collects the replies.
const SCRIPT: &str = "local replies = {}
for at, command in ipairs(ARGV) do
  local args = {}
  for arg in string.gmatch(command, '%S+') do args[#args + 1] = arg end
  replies[at] = redis.call(unpack(args))
end";
/// A coordinator remembers which scripts have crossed groups. With this many different texts, it
/// still sends most scripts to one group first.
const SCRIPT_VARIANTS: usize = 32;
/// The error of [`Method::FailingScript`].
const PLANNED_ERROR: &str = "planned error";
/// The errors after which a client doesn't know what its command has done.
pub(super) const UNKNOWN: &str = "ERR the outcome of the write is unknown";
pub(super) const REPLY_LOST: &str = "took effect, but its reply was lost";

/// How commands are sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Method {
    /// One command.
    Alone,
    Multi,
    /// A script that declares the keys of this many of the first commands.
    Script(usize),
    /// The same, with `EVAL_RO`.
    ReadOnlyScript(usize),
    /// The same, with the flag `allow-oom`.
    AllowOomScript(usize),
    /// A script that raises an error after its commands, which must keep their effects.
    FailingScript(usize),
}

impl Method {
    /// A random method for this many commands.
    pub(super) fn draw(commands: usize) -> Self {
        match below(100) {
            0..60 if commands == 1 => Self::Alone,
            _ if percent(45) => Self::Multi,
            _ => Self::Script(if percent(50) { commands } else { below(commands + 1) }),
        }
    }
}

/// One transaction.
#[derive(Clone, Debug)]
pub(super) struct SimRequest {
    /// Its number in the trace, and the element that it writes.
    pub(super) id: u32,
    pub(super) method: Method,
    /// Spaces separate the arguments. For scripts, the second one is a key, if there is one.
    pub(super) commands: Vec<String>,
}

/// The outcome of a request.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum SimOutcome {
    /// It has taken effect. A [`Method::FailingScript`] has no replies.
    Done(Vec<Reply>),
    /// It has had and will have no effect.
    Failed,
    Unknown,
}

impl SimRequest {
    /// The commands on the connection. The reply to the last one decides the outcome.
    pub(super) fn wire(&self) -> Vec<Vec<String>> {
        let split = |command: &String| command.split(' ').map(String::from).collect::<Vec<_>>();
        let commands = self.commands.iter().map(split);
        let (name, declared, end) = match self.method {
            Method::Alone => return commands.collect(),
            Method::Multi => {
                let multi = vec!["MULTI".into()];
                let exec = vec!["EXEC".into()];
                return [multi].into_iter().chain(commands).chain([exec]).collect();
            }
            Method::Script(declared) | Method::AllowOomScript(declared) => {
                ("EVAL", declared, "return replies".into())
            }
            Method::ReadOnlyScript(declared) => ("EVAL_RO", declared, "return replies".into()),
            Method::FailingScript(declared) => {
                ("EVAL", declared, format!("error('{PLANNED_ERROR}')"))
            }
        };

        let allows_oom = matches!(self.method, Method::AllowOomScript(_));
        let flags = if allows_oom { "#!lua flags=allow-oom\n" } else { "" };
        let text = format!("{flags}{SCRIPT} {end} -- {}", below(SCRIPT_VARIANTS));
        let keys: Vec<_> = commands.take(declared).filter_map(|it| it.into_iter().nth(1)).collect();
        vec![
            [vec![name.into(), text, keys.len().to_string()], keys, self.commands.clone()].concat(),
        ]
    }

    /// The outcome, from the last reply. Returns a reply that no fault explains as an error.
    pub(super) fn outcome(&self, reply: Reply) -> Result<SimOutcome, Reply> {
        let is_error = |reply: &Reply| matches!(reply, Reply::Error(_));
        match (self.method, reply) {
            (_, Reply::Error(text)) if is_refusal(&text) => Ok(SimOutcome::Failed),
            (_, Reply::Error(text)) if text.starts_with(UNKNOWN) || text.contains(REPLY_LOST) => {
                Ok(SimOutcome::Unknown)
            }
            (Method::FailingScript(_), Reply::Error(text)) if text.contains(PLANNED_ERROR) => {
                Ok(SimOutcome::Done(Vec::new()))
            }
            (Method::Alone, reply) if !is_error(&reply) => Ok(SimOutcome::Done(vec![reply])),
            // A watched key has changed.
            (Method::Multi, Reply::Nil) => Ok(SimOutcome::Failed),
            (_, Reply::Array(replies))
                if replies.len() == self.commands.len() && !replies.iter().any(is_error) =>
            {
                Ok(SimOutcome::Done(replies))
            }
            (_, reply) => Err(reply),
        }
    }
}

fn is_refusal(error: &str) -> bool {
    [UNAVAILABLE, "LOADING", "EXECABORT"].iter().any(|code| error.starts_with(code))
        || Limit::of_error(error).is_some()
}

impl fmt::Display for SimRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{} {:?} {}", self.id, self.method, self.commands.join("; "))
    }
}

/// The numbers in a reply, in order: integers, and the numeric tokens of strings.
pub(super) fn numbers(reply: &Reply) -> Vec<u64> {
    match reply {
        Reply::Integer(number) => vec![number.unsigned_abs()],
        Reply::Bulk(bytes) => {
            String::from_utf8_lossy(bytes).split(',').filter_map(|it| it.parse().ok()).collect()
        }
        Reply::Array(replies) => replies.iter().flat_map(numbers).collect(),
        _ => Vec::new(),
    }
}
