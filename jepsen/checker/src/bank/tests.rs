//! Histories of a correct bank, written by hand and at random. The checker must accept them, and
//! must find a single changed result.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::Workload;
use crate::anomaly::Kind;
use crate::check;
use crate::event::{Action, Event, Stage};
use crate::notation;
use crate::value::{ACCOUNTS, Account, OPENING_BALANCE, Put, Value};

type Accounts = [Account; ACCOUNTS];

/// A bank, and what its clients saw.
#[derive(Clone, Default)]
struct Story {
    accounts: Accounts,
    history: Vec<Event>,
}

/// A history in which transfer 1 has opened the bank.
fn story() -> Story {
    let mut story = Story::default();
    let put = |account| Put { account, after: 0, balance: OPENING_BALANCE, version: None };
    let puts: Vec<Put> = (0..ACCOUNTS).map(put).collect();
    story.invoke(1, Action::Transfer, Value::Transfer { id: 1, puts: puts.clone() });
    story.apply(1, &puts);
    story.acknowledge(1, 1, &puts);
    story
}

impl Story {
    fn event(&mut self, process: u32, stage: Stage, action: Action, value: Value) {
        self.history.push(notation::event(0, process, stage, action, value));
    }

    fn invoke(&mut self, process: u32, action: Action, value: Value) {
        self.event(process, Stage::Invoke, action, value);
    }

    /// A client sends a transfer of 10, based on the accounts as they are now.
    fn send(&mut self, process: u32, id: u64, from: usize, to: usize) -> Vec<Put> {
        let puts = [(from, -10), (to, 10)].map(|(account, by)| {
            let Account { balance, by: after, .. } = self.accounts[account];
            Put { account, after, balance: balance + by, version: None }
        });
        self.invoke(process, Action::Transfer, Value::Transfer { id, puts: puts.to_vec() });
        puts.to_vec()
    }

    /// The bank executes a transfer, or a part of it.
    fn apply(&mut self, id: u64, puts: &[Put]) {
        for Put { account, balance, .. } in puts {
            let version = self.accounts[*account].version + 1;
            self.accounts[*account] = Account { balance: *balance, by: id, version };
        }
    }

    /// Acknowledges a transfer with the versions of now.
    fn acknowledge(&mut self, process: u32, id: u64, puts: &[Put]) {
        let made = |put: &Put| Put { version: Some(self.accounts[put.account].version), ..*put };
        let puts = puts.iter().map(made).collect();
        self.event(process, Stage::Ok, Action::Transfer, Value::Transfer { id, puts });
    }

    fn fail(&mut self, process: u32, stage: Stage) {
        self.event(process, stage, Action::Transfer, Value::None);
    }

    /// A transfer without trouble.
    fn transfer(&mut self, id: u64, from: usize, to: usize) {
        let puts = self.send(1, id, from, to);
        self.apply(id, &puts);
        self.acknowledge(1, id, &puts);
    }

    fn return_read(&mut self, process: u32, accounts: Accounts) {
        self.event(process, Stage::Ok, Action::Read, Value::Bank(accounts.into()));
    }

    fn read_as(&mut self, accounts: Accounts) {
        self.invoke(2, Action::Read, Value::None);
        self.return_read(2, accounts);
    }

    fn kinds(&self) -> Vec<Kind> {
        let checked = check(Workload::Bank, false, &self.history);
        let mut kinds: Vec<Kind> = checked.anomalies.iter().map(|anomaly| anomaly.kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds
    }

    /// The anomalies if a client reads these accounts now.
    fn kinds_when_read(mut self) -> Vec<Kind> {
        self.read_as(self.accounts);
        self.kinds()
    }
}

#[test]
fn a_bank_that_works_is_valid() {
    assert_eq!(Story::default().kinds_when_read(), []);
    let mut story = story();
    story.transfer(2, 0, 1);
    story.read_as(story.accounts);
    story.transfer(3, 1, 2);
    story.send(1, 4, 2, 3);
    story.fail(1, Stage::Fail);
    story.transfer(5, 2, 3);
    assert_eq!(story.kinds_when_read(), []);
}

#[test]
fn a_transfer_of_unknown_outcome_takes_effect_late_or_never() {
    let mut story = story();
    let puts = story.send(3, 2, 0, 1);
    story.fail(3, Stage::Info);
    assert_eq!(story.clone().kinds_when_read(), [], "never");
    story.transfer(3, 2, 3);
    story.apply(2, &puts);
    assert_eq!(story.clone().kinds_when_read(), [], "late");
    story.transfer(4, 1, 2);
    assert_eq!(story.kinds(), [], "seen only by the transfer that replaces it");
}

#[test]
fn a_read_sees_a_concurrent_transfer_or_not() {
    let mut story = story();
    let before = story.clone();
    story.invoke(2, Action::Read, Value::None);
    story.transfer(2, 0, 1);
    let mut early = story.clone();
    early.return_read(2, before.accounts);
    assert_eq!(early.kinds(), []);
    story.return_read(2, story.accounts);
    assert_eq!(story.kinds(), []);
}

#[test]
fn a_transfer_that_is_lost_torn_or_repeated_is_found() {
    let mut lost = story();
    let puts = lost.send(1, 2, 0, 1);
    let before = lost.accounts;
    lost.apply(2, &puts);
    lost.acknowledge(1, 2, &puts);
    lost.read_as(before);
    assert_eq!(lost.kinds(), [Kind::NotSerializable]);

    let mut torn = story();
    let puts = torn.send(3, 2, 0, 1);
    torn.fail(3, Stage::Info);
    torn.apply(2, &puts[..1]);
    assert_eq!(torn.clone().kinds_when_read(), [Kind::NotSerializable, Kind::BankBroken]);
    // The other half of another transfer makes the sum right again.
    let puts = torn.send(4, 3, 2, 3);
    torn.fail(4, Stage::Info);
    torn.apply(3, &puts[1..]);
    assert_eq!(torn.kinds_when_read(), [Kind::NotSerializable]);

    let mut repeated = story();
    let puts = repeated.send(1, 2, 0, 1);
    repeated.apply(2, &puts);
    repeated.acknowledge(1, 2, &puts);
    repeated.apply(2, &puts);
    assert_eq!(repeated.kinds_when_read(), [Kind::AppliedTwice]);
}

#[test]
fn a_refused_transfer_has_no_effect_and_a_reason() {
    let mut story = story();
    let puts = story.send(3, 2, 0, 1);
    let unchanged = story.accounts;
    let mut seen = story.clone();
    seen.fail(3, Stage::Fail);
    seen.apply(2, &puts);
    assert_eq!(seen.kinds_when_read(), [Kind::FailedWriteSeen]);
    story.transfer(3, 1, 2);
    let refused = |accounts: Accounts| {
        let mut story = story.clone();
        story.event(3, Stage::Fail, Action::Transfer, Value::Bank(accounts.into()));
        story.kinds()
    };
    assert_eq!(refused(story.accounts), []);
    assert_eq!(refused(unchanged), [Kind::BadAnswer]);
}

#[test]
fn two_transfers_that_replace_the_same_balance_are_found() {
    let mut story = story();
    let first = story.send(3, 2, 0, 1);
    let second = story.send(4, 3, 1, 0);
    story.apply(2, &first);
    story.acknowledge(3, 2, &first);
    story.apply(3, &second);
    story.acknowledge(4, 3, &second);
    assert_eq!(story.kinds(), [Kind::NotLinearizable]);
}

#[test]
fn reads_that_contradict_each_other_are_found() {
    // Two reads saw two transfers in different orders.
    let mut orders = story();
    let before = orders.accounts;
    let first = orders.send(3, 2, 0, 1);
    let second = orders.send(4, 3, 2, 3);
    orders.invoke(5, Action::Read, Value::None);
    orders.invoke(6, Action::Read, Value::None);
    orders.apply(2, &first);
    orders.return_read(5, orders.accounts);
    orders.accounts = before;
    orders.apply(3, &second);
    orders.return_read(6, orders.accounts);
    assert_eq!(orders.kinds(), [Kind::NotSerializable]);
}

#[test]
fn money_from_nowhere_is_found() {
    let bent = |bend: fn(&mut Accounts)| {
        let mut story = story();
        story.transfer(2, 0, 1);
        bend(&mut story.accounts);
        story.kinds_when_read()
    };
    assert_eq!(bent(|_| {}), []);
    let bends: [fn(&mut Accounts); 4] = [
        |accounts| accounts[0].balance += 1,
        |accounts| accounts[0].by = 99,
        |accounts| accounts[2].by = 2,
        |accounts| {
            accounts[3].balance -= 101;
            accounts[4].balance += 101;
        },
    ];
    for bend in bends {
        assert!(bent(bend).contains(&Kind::ForeignValue));
    }
    assert!(bent(bends[0]).contains(&Kind::BankBroken), "the sum is wrong");
    assert!(bent(bends[3]).contains(&Kind::BankBroken), "an account is overdrawn");
}

#[derive(Clone)]
enum Client {
    Idle,
    /// The accounts that its read will return.
    Reading(Accounts),
    /// What it sent and, once that was executed, the response.
    Sending(u64, Vec<Put>, Option<Vec<Put>>),
}

/// A bank that works, with five clients whose responses come late or never.
fn random(seed: u64) -> Story {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut story = story();
    let mut clients = vec![Client::Idle; 5];
    let mut lost: Vec<(u64, Vec<Put>)> = Vec::new();
    let fits =
        |story: &Story, puts: &[Put]| puts.iter().all(|p| story.accounts[p.account].by == p.after);
    for (step, process) in
        (100..220).map(|step| (step, rng.random_range(3..8_u32))).collect::<Vec<_>>()
    {
        let client = &mut clients[process as usize - 3];
        let from = rng.random_range(0..ACCOUNTS);
        let to = (from + rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        if rng.random_bool(0.2)
            && let Some((id, puts)) = lost.pop()
            && fits(&story, &puts)
        {
            story.apply(id, &puts);
        }
        *client = match client.clone() {
            Client::Idle if rng.random_bool(0.5) => {
                story.invoke(process, Action::Read, Value::None);
                Client::Reading(story.accounts)
            }
            Client::Idle if story.accounts[from].balance < 10 => Client::Idle,
            Client::Idle => Client::Sending(step, story.send(process, step, from, to), None),
            Client::Reading(..) if rng.random_bool(0.3) => Client::Reading(story.accounts),
            Client::Reading(accounts) => {
                story.return_read(process, accounts);
                Client::Idle
            }
            Client::Sending(id, puts, None) if fits(&story, &puts) && rng.random_bool(0.8) => {
                story.apply(id, &puts);
                let version = |put: &Put| Some(story.accounts[put.account].version);
                let made = puts.iter().map(|put| Put { version: version(put), ..*put }).collect();
                Client::Sending(id, puts, Some(made))
            }
            // The connection breaks. The transfer may still be executed.
            Client::Sending(id, puts, None) if rng.random_bool(0.5) => {
                lost.push((id, puts));
                story.fail(process, Stage::Info);
                Client::Idle
            }
            Client::Sending(_, _, None) => {
                story.fail(process, Stage::Fail);
                Client::Idle
            }
            Client::Sending(id, _, Some(puts)) => {
                story.event(process, Stage::Ok, Action::Transfer, Value::Transfer { id, puts });
                Client::Idle
            }
        };
    }
    story
}

#[test]
#[ignore = "slow"]
fn no_random_bank_that_works_is_found_wrong() {
    for seed in 0..3_000 {
        let checked = check(Workload::Bank, false, &random(seed).history);
        assert!(checked.anomalies.is_empty(), "{seed}: {:#?}", checked.anomalies);
    }
}

#[test]
#[ignore = "slow"]
fn an_account_that_is_read_as_it_was_before_is_found() {
    let mut bent = 0;
    for seed in 0..3_000 {
        let mut story = random(seed);
        let banks: Vec<(usize, Vec<Account>)> = story
            .history
            .iter()
            .enumerate()
            .filter_map(|(at, event)| match &event.value {
                Value::Bank(accounts) => Some((at, accounts.clone())),
                _ => None,
            })
            .collect();
        let Some(((_, old), (last, new))) = banks.first().zip(banks.last()) else { continue };
        let Some(account) = (0..ACCOUNTS).find(|at| old[*at] != new[*at]) else { continue };
        let mut mixed = new.clone();
        mixed[account] = old[account];
        story.history[*last].value = Value::Bank(mixed);
        assert_ne!(story.kinds(), [], "{seed}");
        bent += 1;
    }
    assert!(bent > 1_000, "{bent}");
}
