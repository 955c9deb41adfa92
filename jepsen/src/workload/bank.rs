//! Banks: a client reads all accounts of a bank in one transaction, and in another moves money from
//! one account to another if both are unchanged (optimistic concurrency control). After Jepsen's
//! bank test.
//!
//! Each account stores its balance and the transfer that wrote it. A transfer that conflicts reads
//! the bank instead, in the same transaction. A client that finds a bank empty opens it in the same
//! way.

use std::sync::Arc;

use checker::event::{Action, Event, Stage};
use checker::value::{ACCOUNTS, Account, OPENING_BALANCE, Put, Value, part_key};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::client::{Compare, Op, OpResult, Reply, Request, Txn};
use crate::workload::actor::Actor;
use crate::workload::payload::{decode, holding, read_all};

/// The number of banks. Their accounts belong to any groups.
pub(super) const BANKS: usize = 12;
/// Banks that get half of the operations.
pub(super) const HOT: usize = 3;

#[derive(Clone, Debug)]
pub(super) struct Bank {
    names: Arc<[Arc<str>]>,
    /// The bank that this client saw last. Older knowledge would be outdated.
    known: Option<(Arc<str>, Vec<Account>)>,
}

impl Default for Bank {
    fn default() -> Self {
        Self { names: (0..BANKS).map(|bank| format!("bank-{bank}").into()).collect(), known: None }
    }
}

impl Bank {
    pub(super) async fn step(&mut self, actor: &mut Actor) -> bool {
        let moves = actor.rng.random_bool(0.7);
        let event = match self.known.take() {
            Some((bank, seen)) if seen.iter().all(|account| account.by == 0) => {
                let open =
                    |account| Put { account, after: 0, balance: OPENING_BALANCE, version: None };
                transfer(actor, &bank, (0..ACCOUNTS).map(open).collect(), &seen).await
            }
            Some((bank, seen)) if moves => {
                let puts = draw(&mut actor.rng, &seen);
                transfer(actor, &bank, puts, &seen).await
            }
            Some(_) | None => {
                let banks = if actor.rng.random_bool(0.5) { HOT } else { self.names.len() };
                let bank = actor.rng.random_range(0..banks);
                actor.read(Action::Read, &self.names[bank]).await
            }
        };

        if let Value::Bank(accounts) = &event.value {
            self.known = Some((Arc::clone(&event.key), accounts.clone()));
        }
        event.stage == Stage::Ok
    }
}

/// Moves some of the money of one account, often all of it, to another.
fn draw(rng: &mut StdRng, seen: &[Account]) -> Vec<Put> {
    let rich: Vec<usize> = (0..ACCOUNTS).filter(|at| seen[*at].balance > 0).collect();
    // Only a broken bank has no money.
    let from = if rich.is_empty() { 0 } else { rich[rng.random_range(0..rich.len())] };
    let to = (from + rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
    let balance = seen[from].balance.max(0);
    let amount = if rng.random_bool(0.2) { balance } else { rng.random_range(0..=balance) };
    let put = |account: usize, by: i64| {
        let Account { balance, by: after, .. } = seen[account];
        Put { account, after, balance: balance + by, version: None }
    };
    vec![put(from, -amount), put(to, amount)]
}

async fn transfer(actor: &mut Actor, bank: &Arc<str>, puts: Vec<Put>, seen: &[Account]) -> Event {
    let id = actor.next_number();
    let txn = transaction(bank, id, &puts, seen, actor.rng.random_bool(0.5));
    let sent = Value::Transfer { id, puts: puts.clone() };

    let result = |reply: &Reply| {
        if reply.mismatch {
            return Some(decode(bank, reply));
        }
        let versions = reply.results.iter().map(|result| match result {
            OpResult::Written(version) => Some(*version),
            OpResult::Read(_) => None,
        });
        let puts = puts.iter().zip(versions).map(|(put, version)| Put { version, ..*put });
        Some(Value::Transfer { id, puts: puts.collect() })
    };
    actor.perform(Action::Transfer, bank, sent, Request::Txn(txn), result).await
}

/// Writes `puts` if these accounts are still as `seen`; otherwise reads the bank.
fn transaction(bank: &str, id: u64, puts: &[Put], seen: &[Account], by_version: bool) -> Txn {
    let compare = puts.iter().map(|put| {
        let Account { balance, by, version } = seen[put.account];
        let key = part_key(bank, put.account);
        // An account without a value can only be compared by its version.
        if by_version || by == 0 {
            Compare::Version { key, version }
        } else {
            Compare::Value { key, value: holding(balance, by) }
        }
    });

    let write =
        |put: &Put| Op::Put { key: part_key(bank, put.account), value: holding(put.balance, id) };
    Txn {
        compare: compare.collect(),
        then: puts.iter().map(write).collect(),
        otherwise: read_all(bank).unwrap_or_default().then,
    }
}
