//! Checks banks that allow overdrafts: every payment takes effect once, on the balances that its
//! predecessors left.
//!
//! Accounts start at 0 and may be overdrawn, because `MULTI` without `WATCH` has no conditions.
//!
//! A client sends only the amount of a [`Payment`], and the reply says what it wrote. Replies show
//! states of accounts: a read one for each account, a payment two, before and after it. All replies
//! must agree on each version of an account. [`order`](crate::order) compares the versions with
//! each other and with real time.

use std::collections::HashMap;

use crate::anomaly::{Anomaly, Kind};
use crate::event::{Operation, Stage};
use crate::value::{Account, Payment, Put, Value, letter};

pub(super) fn check(bank: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let payments = operations.iter().filter_map(|operation| match operation.invocation.value {
        Value::Payment(payment) => Some((payment.id, (payment, operation.stage()))),
        _ => None,
    });
    let payments: HashMap<u64, (Payment, Stage)> = payments.collect();

    // The first reply that showed each version, and each payment, of an account.
    let mut by_version: HashMap<(usize, u64), (Account, usize)> = HashMap::new();
    let mut by_payment: HashMap<(usize, u64), (Account, usize)> = HashMap::new();
    let mut anomalies = Vec::new();
    for operation in operations {
        let Some((at, event)) = operation.ok() else { continue };
        for (account, state) in states(&operation.invocation.value, &event.value) {
            let name = letter(account);
            let Account { balance, by, version } = state;
            let (same_version, first) =
                *by_version.entry((account, version)).or_insert((state, at));
            let (same_payment, other) = *by_payment.entry((account, by)).or_insert((state, at));

            let writer = payments.get(&by).filter(|(it, _)| [it.from, it.to].contains(&account));
            let is_initial = state == Account::default();
            let (kind, detail, earlier) = if !is_initial && (writer.is_none() || version == 0) {
                (Kind::ForeignValue, format!("{by} did not write version {version} of {name}"), at)
            } else if writer.is_some_and(|(_, stage)| *stage == Stage::Fail) {
                (Kind::FailedWriteSeen, format!("{by} at {name} was refused"), at)
            } else if same_payment.version != version {
                let detail =
                    format!("{by} made versions {} and {version} of {name}", same_payment.version);
                (Kind::AppliedTwice, detail, other)
            } else if same_version.by != by {
                let detail =
                    format!("{} and {by} both made version {version} of {name}", same_version.by);
                (Kind::VersionReused, detail, first)
            } else if same_version.balance != balance {
                let detail =
                    format!("{by} left both {} and {balance} at {name}", same_version.balance);
                (Kind::BankBroken, detail, first)
            } else {
                continue;
            };

            let events = operation.positions().chain([earlier]);
            anomalies.push(Anomaly::new(kind, bank, detail, events));
        }
    }
    anomalies
}

/// The states of accounts that a successful operation shows.
fn states(sent: &Value, reply: &Value) -> Vec<(usize, Account)> {
    match (sent, reply) {
        (_, Value::Bank(accounts)) => accounts.iter().copied().enumerate().collect(),
        (Value::Payment(payment), Value::Transfer { puts, .. }) => {
            let both = |((account, change), put): ((usize, i64), &Put)| {
                let version = put.version.unwrap_or(0);
                let after = Account { balance: put.balance, by: payment.id, version };
                let balance = put.balance - change;
                let version = version.saturating_sub(1);
                [(account, Account { balance, by: put.after, version }), (account, after)]
            };
            payment.changes().into_iter().zip(puts).flat_map(both).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::event::{Action, Event};
    use crate::value::ACCOUNTS;
    use crate::{Workload, notation};

    /// A bank that executes operations one by one, and what its clients saw.
    #[derive(Clone, Default)]
    struct Bank {
        accounts: [Account; ACCOUNTS],
        history: Vec<Event>,
    }

    impl Bank {
        /// Payment `id` moves 10 from the first account to the second.
        fn apply(&mut self, id: u64) -> Vec<Put> {
            let put = |(account, change): (usize, i64)| {
                let Account { balance, by: after, version } = self.accounts[account];
                let balance = balance + change;
                let version = version + 1;
                self.accounts[account] = Account { balance, by: id, version };
                Put { account, after, balance, version: Some(version) }
            };
            payment(id).changes().map(put).into()
        }

        /// Applies a payment, and tells its client `stage`.
        fn pay(&mut self, id: u64, stage: Stage) {
            let sent = Value::Payment(payment(id));
            let puts = self.apply(id);
            let reply =
                if stage == Stage::Ok { Value::Transfer { id, puts } } else { sent.clone() };
            self.record(Action::Transfer, [(Stage::Invoke, sent), (stage, reply)]);
        }

        fn record(&mut self, action: Action, events: [(Stage, Value); 2]) {
            let process = u32::try_from(self.history.len()).unwrap();
            for (stage, value) in events {
                let event = notation::event(0, process, stage, action, value);
                self.history.push(Event { key: "credit-0".into(), ..event });
            }
        }

        /// The anomalies after a last read.
        fn anomalies(mut self) -> Vec<Kind> {
            let read = (Stage::Ok, Value::Bank(self.accounts.into()));
            self.record(Action::FinalRead, [(Stage::Invoke, Value::None), read]);
            let anomalies = crate::check(Workload::Bank, false, &self.history).anomalies;
            let kinds: BTreeSet<Kind> = anomalies.iter().map(|it| it.kind).collect();
            kinds.into_iter().collect()
        }
    }

    fn payment(id: u64) -> Payment {
        Payment { id, from: 0, to: 1, amount: 10 }
    }

    /// The anomalies of a history that begins with payment 1.
    fn anomalies(rest: impl FnOnce(&mut Bank)) -> Vec<Kind> {
        let mut bank = Bank::default();
        bank.pay(1, Stage::Ok);
        rest(&mut bank);
        bank.anomalies()
    }

    /// Executes a payment and then forgets it.
    fn lose(bank: &mut Bank, id: u64, stage: Stage) {
        let before = bank.accounts;
        bank.pay(id, stage);
        bank.accounts = before;
    }

    #[test]
    fn a_payment_of_unknown_outcome_may_take_effect_or_not() {
        let found = anomalies(|bank| {
            bank.pay(2, Stage::Info);
            lose(bank, 3, Stage::Info);
            lose(bank, 4, Stage::Fail);
            bank.pay(5, Stage::Ok);
        });
        assert_eq!(found, []);
    }

    #[test]
    fn a_lost_payment_is_found() {
        assert_eq!(anomalies(|bank| lose(bank, 2, Stage::Ok)), [Kind::NotSerializable]);
        let overwritten = anomalies(|bank| {
            lose(bank, 2, Stage::Ok);
            bank.pay(3, Stage::Ok);
        });
        assert_eq!(overwritten, [Kind::VersionReused]);
    }

    #[test]
    fn a_payment_that_is_applied_twice_is_found() {
        assert_eq!(anomalies(|bank| drop(bank.apply(1))), [Kind::AppliedTwice]);
        let retried = anomalies(|bank| {
            bank.apply(2);
            bank.pay(2, Stage::Ok);
        });
        assert_eq!(retried, [Kind::AppliedTwice]);
    }

    #[test]
    fn a_payment_that_was_refused_or_never_sent_must_not_take_effect() {
        let refused = anomalies(|bank| {
            bank.pay(2, Stage::Fail);
            bank.pay(3, Stage::Ok);
        });
        assert_eq!(refused, [Kind::FailedWriteSeen]);
        assert_eq!(anomalies(|bank| drop(bank.apply(2))), [Kind::ForeignValue]);
    }

    #[test]
    fn a_torn_payment_or_a_wrong_amount_is_found() {
        let torn = anomalies(|bank| {
            let payee = bank.accounts[1];
            bank.pay(2, Stage::Info);
            bank.accounts[1] = payee;
        });
        assert_eq!(torn, [Kind::BankBroken]);
        let same_sum = anomalies(|bank| {
            bank.accounts[0].balance -= 1;
            bank.accounts[1].balance += 1;
        });
        assert_eq!(same_sum, [Kind::BankBroken]);
    }
}
