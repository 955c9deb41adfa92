//! Banks that allow overdrafts: a client pays an amount from one account to another, whatever their
//! balances are. `MULTI` without `WATCH` has no conditions, so accounts start at 0 and may be
//! overdrawn.
//!
//! An account is a hash with its `balance`, the payment that wrote it (`by`), and the number of its
//! writes (`version`).

use std::sync::Arc;

use checker::event::{Action, Stage};
use checker::names::CREDIT_BANK_PREFIX;
use checker::value::{ACCOUNTS, Account, Payment, Put, Value, letter, part_key};
use rand::RngExt;
use redis::{Cmd, Value as Reply, cmd};

use crate::client::{Outcome, RedisClient};
use crate::model::setup::Method;
use crate::workload::actor::Actor;
use crate::workload::bank::{BANKS, HOT};
use crate::workload::redis::{
    Completed, Query, aborted, complete, multi, parse, queries, read, script,
};

pub(super) const QUERY: Query = ("HMGET", &["balance", "by", "version"]);

/// The reply to [`QUERY`].
type Fields = (Option<i64>, Option<u64>, Option<u64>);

/// Executes payment `ARGV[2]` in the bank `ARGV[1]`. The other arguments are pairs of an account
/// and an amount to add. Returns the accounts as they were before.
const PAY: &str = "
    local before = {}
    for at = 3, #ARGV, 2 do
        local key = ARGV[1] .. ':' .. ARGV[at]
        local account = redis.call('HMGET', key, 'balance', 'by', 'version')
        local balance = tonumber(account[1] or 0) + tonumber(ARGV[at + 1])
        local version = tonumber(account[3] or 0) + 1
        redis.call('HSET', key, 'balance', balance, 'by', ARGV[2], 'version', version)
        before[#before + 1] = account
    end
    return before";

#[derive(Clone, Debug)]
pub(crate) struct CreditBanks {
    names: Arc<[Arc<str>]>,
}

impl Default for CreditBanks {
    fn default() -> Self {
        let name = |bank| format!("{CREDIT_BANK_PREFIX}{bank}").into();
        Self { names: (0..BANKS).map(name).collect() }
    }
}

impl CreditBanks {
    pub(crate) async fn step(&self, actor: &mut Actor) -> bool {
        let banks = if actor.rng.random_bool(0.5) { HOT } else { BANKS };
        let bank = &self.names[actor.rng.random_range(0..banks)];
        if actor.rng.random_bool(0.4) {
            return read(actor, Action::Read, bank).await.stage == Stage::Ok;
        }

        let from = actor.rng.random_range(0..ACCOUNTS);
        let to = (from + actor.rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = actor.rng.random_range(1..=100);
        let payment = Payment { id: actor.next_number(), from, to, amount };

        let method = actor.draw_method();
        let once = Arc::clone(&actor.once);
        let (event, redis) = actor.invoke_redis(Action::Transfer, bank, Value::Payment(payment));
        let puts = match method {
            Method::Multi => incremented(payment, multi(redis, increments(bank, payment)).await),
            Method::Http => {
                incremented(payment, once.exec(payment.id, increments(bank, payment)).await)
            }
            Method::Watch => pay_by_watch(redis, bank, payment).await,
            Method::Script => pay_by_script(redis, bank, payment).await,
        };

        let result = puts.map(|puts| (Value::Transfer { id: payment.id, puts }, None));
        complete(actor, event, result).stage == Stage::Ok
    }
}

/// Increments both accounts without reading them first.
fn increments(bank: &str, payment: Payment) -> Vec<Cmd> {
    let commands = payment.changes().into_iter().flat_map(|(account, change)| {
        let key = part_key(bank, account);
        [
            cmd("HINCRBY").arg((&key, "balance", change)).take(),
            cmd("HINCRBY").arg((&key, "version", 1)).take(),
            cmd("HGET").arg((&key, "by")).take(),
            cmd("HSET").arg((&key, "by", payment.id)).take(),
        ]
    });
    commands.collect()
}

/// What [`increments`] have written.
fn incremented(
    payment: Payment,
    replies: Result<Vec<Reply>, Outcome>,
) -> Result<Vec<Put>, Outcome> {
    let put = |((account, _), replies): ((usize, i64), &[Reply])| {
        let (balance, version, after, _): (i64, u64, Option<u64>, u8) =
            parse(Reply::Array(replies.into()))?;
        Ok(Put { account, after: after.unwrap_or(0), balance, version: Some(version) })
    };
    payment.changes().into_iter().zip(replies?.chunks(4)).map(put).collect()
}

/// Reads both accounts, and overwrites them unless they have changed.
async fn pay_by_watch(
    redis: &mut RedisClient,
    bank: &str,
    payment: Payment,
) -> Result<Vec<Put>, Outcome> {
    let keys = payment.changes().map(|(account, _)| part_key(bank, account));
    let before = redis.watch(&keys, queries(&keys, QUERY)).await?;
    let puts = puts(payment, Reply::Array(before))?;
    let writes = keys.iter().zip(&puts).map(|(key, put)| {
        let fields = (("balance", put.balance), ("by", payment.id), ("version", put.version));
        cmd("HSET").arg(key).arg(fields).take()
    });
    let replies = redis.exec(writes.collect(), true).await?;
    parse::<[u8; 2]>(Reply::Array(replies.ok_or_else(|| aborted(Method::Watch))?))?;
    Ok(puts)
}

async fn pay_by_script(
    redis: &mut RedisClient,
    bank: &str,
    payment: Payment,
) -> Result<Vec<Put>, Outcome> {
    let changes = payment.changes().map(|(account, change)| (letter(account).to_string(), change));
    let script = script("EVAL", PAY, (bank, payment.id, &changes));
    puts(payment, redis.command(script, true).await?)
}

/// What a payment writes, given its two accounts before it.
fn puts(payment: Payment, before: Reply) -> Result<Vec<Put>, Outcome> {
    let before = parse::<[Fields; 2]>(before)?.map(account);
    let put = |((account, change), before): ((usize, i64), Account)| Put {
        account,
        after: before.by,
        balance: before.balance + change,
        version: Some(before.version + 1),
    };
    Ok(payment.changes().into_iter().zip(before).map(put).collect())
}

/// A bank, from the replies to [`QUERY`] for all its accounts.
pub(super) fn decode(replies: Reply) -> Completed {
    Ok((Value::Bank(parse::<[Fields; ACCOUNTS]>(replies)?.map(account).into()), None))
}

fn account((balance, by, version): Fields) -> Account {
    Account { balance: balance.unwrap_or(0), by: by.unwrap_or(0), version: version.unwrap_or(0) }
}
