//! Checks banks: no transfer is lost, torn or repeated.
//!
//! Every balance names the transfer that wrote it, and every transfer names the two that it
//! replaces. The module [`order`](crate::order) checks that one order of transfers explains all
//! reads.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};

use crate::anomaly::{Anomaly, Kind};
use crate::event::{Operation, Stage};
use crate::value::{Account, Put, Value, letter};

/// The transfers of a bank by their number, each with what it writes.
type Transfers<'a> = HashMap<u64, (&'a Operation<'a>, &'a [Put])>;

pub(super) fn check(bank: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let transfers: Transfers<'_> = operations
        .iter()
        .filter_map(|operation| match &operation.invocation.value {
            Value::Transfer { id, puts } => Some((*id, (operation, &puts[..]))),
            _ => None,
        })
        .collect();

    let mut anomalies = Vec::new();
    for operation in operations {
        let found = match &operation.last_event().value {
            Value::Bank(accounts) => check_balances(&transfers, operation, accounts),
            Value::Foreign(text) => Err((Kind::ForeignValue, format!("read {text:?}"))),
            _ => Ok(()),
        };
        if let Err((kind, detail)) = found {
            anomalies.push(Anomaly::new(kind, bank, detail, operation.positions()));
        }
    }

    anomalies.extend(check_versions(bank, operations));
    anomalies.extend(check_successors(bank, operations, &transfers));
    anomalies
}

/// Each balance must be what the transfer that it names wrote there.
fn check_balances(
    transfers: &Transfers<'_>,
    read: &Operation<'_>,
    accounts: &[Account],
) -> Result<(), (Kind, String)> {
    for (account, Account { balance, by, .. }) in accounts.iter().enumerate() {
        let name = letter(account);
        let Some((transfer, puts)) = transfers.get(by) else {
            if *by == 0 {
                continue;
            }
            return Err((Kind::ForeignValue, format!("{by} at {name} was never sent")));
        };
        if !puts.iter().any(|put| (put.account, put.balance) == (account, *balance)) {
            let detail = format!("{by} did not write {balance} at {name}");
            return Err((Kind::ForeignValue, detail));
        }
        if transfer.stage() == Stage::Fail {
            return Err((Kind::FailedWriteSeen, format!("{by} at {name} was refused")));
        }
    }

    // No account may still be in the state that a visible transfer has replaced.
    for (by, put) in accounts
        .iter()
        .filter_map(|one| {
            let (_, puts) = transfers.get(&one.by)?;
            Some(puts.iter().map(|put| (one.by, put)))
        })
        .flatten()
    {
        if accounts.get(put.account).is_some_and(|one| one.by == put.after) {
            return Err((Kind::NotSerializable, format!("only a part of {by} was read")));
        }
    }

    // A transfer that fails because an account has changed must show such an account.
    if let Value::Transfer { id, puts } = &read.invocation.value
        && puts.iter().all(|put| accounts.get(put.account).is_some_and(|one| one.by == put.after))
    {
        return Err((Kind::BadAnswer, format!("{id} failed although nothing had changed")));
    }
    Ok(())
}

/// One transfer makes one version of an account, and no other transfer makes the same.
fn check_versions(bank: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let mut versions: HashMap<(usize, u64), (u64, usize)> = HashMap::new();
    let mut transfers: HashMap<(usize, u64), (u64, usize)> = HashMap::new();
    let mut anomalies = Vec::new();

    for operation in operations {
        let Some((at, event)) = operation.completion else { continue };
        let seen: Vec<(usize, u64, u64)> = match &event.value {
            Value::Transfer { id, puts } => {
                puts.iter().filter_map(|put| Some((put.account, *id, put.version?))).collect()
            }
            Value::Bank(accounts) => {
                let accounts = accounts.iter().enumerate().filter(|(_, one)| one.by > 0);
                accounts.map(|(account, one)| (account, one.by, one.version)).collect()
            }
            _ => continue,
        };

        for (account, id, version) in seen {
            let name = letter(account);
            if let Some((other, first)) = versions.insert((account, id), (version, at))
                && other != version
            {
                let detail = format!("{id} made versions {other} and {version} of {name}");
                anomalies.push(Anomaly::new(Kind::AppliedTwice, bank, detail, [first, at]));
            }
            if let Some((other, first)) = transfers.insert((account, version), (id, at))
                && other != id
            {
                let detail = format!("{other} and {id} both made version {version} of {name}");
                anomalies.push(Anomaly::new(Kind::VersionReused, bank, detail, [first, at]));
            }
        }
    }
    anomalies
}

/// Every transfer names the two that it replaces, so no two can replace the same one.
fn check_successors(
    bank: &str,
    operations: &[Operation<'_>],
    transfers: &Transfers<'_>,
) -> Vec<Anomaly> {
    // Those that have taken effect. The others of unknown outcome may never do that.
    let mut seen: Vec<u64> = Vec::new();
    for operation in operations {
        match &operation.last_event().value {
            Value::Bank(accounts) => seen.extend(accounts.iter().map(|account| account.by)),
            Value::Transfer { id, .. } if operation.stage() == Stage::Ok => seen.push(*id),
            _ => {}
        }
    }

    // A transfer proves those that it has replaced, and each state has only one successor.
    let mut applied: HashSet<u64> = HashSet::new();
    let mut successors: HashMap<(usize, u64), u64> = HashMap::new();
    let mut anomalies = Vec::new();
    while let Some(id) = seen.pop() {
        let Some((transfer, puts)) = transfers.get(&id).filter(|_| applied.insert(id)) else {
            continue;
        };
        for Put { account, after, .. } in *puts {
            seen.push(*after);
            if let Some(other) = successors.insert((*account, *after), id) {
                let name = letter(*account);
                let detail = format!("{other} and {id} both replace {after} at {name}");
                let events = transfers[&other].0.positions().chain(transfer.positions());
                anomalies.push(Anomaly::new(Kind::NotLinearizable, bank, detail, events));
            }
        }
    }
    anomalies
}
