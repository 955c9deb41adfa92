//! Transactions that append their ids to some lists of a set, and read others.
//!
//! The harness's checker finds lost, duplicated and reordered appends, partially applied
//! transactions, and dependency cycles. The length of a list is its version. Every other list is a
//! string that grows by `APPEND`.

use std::collections::BTreeSet;

use checker::Workload;
use checker::event::{Action, Event, Stage};
use checker::value::{Append, LISTS, List, Value, part_key};
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;

use crate::sim::random::{below, percent};
use crate::sim::redis::client::SimClient;
use crate::sim::redis::request::{Method, SimOutcome, SimRequest, numbers};

/// After this many transactions, clients use a new set, so that lists stay short.
const TRANSACTIONS_PER_SET: usize = 100;
/// The length of an element of a string, in bytes.
const ELEMENT_BYTES: u64 = 7;
/// The most transactions of a pipeline.
const PIPELINE_MAX: usize = 4;

/// What a transaction does with the lists of a set. It uses each list at most once.
#[derive(Clone, Debug)]
struct ListTxn {
    set: usize,
    appends: Vec<usize>,
    reads: Vec<usize>,
}

#[derive(Default)]
struct ListHistory {
    events: Vec<Event>,
    transactions: usize,
}

/// The workload and its history.
#[derive(Default)]
pub(super) struct Lists(Mutex<ListHistory>);

impl Lists {
    /// Runs a transaction with `WATCH`, or a pipeline of others.
    pub(super) async fn act(&self, client: &mut SimClient<'_>) {
        if percent(15) {
            return self.watching(client, self.draw()).await;
        }
        let count = if percent(25) { 1 + below(PIPELINE_MAX) } else { 1 };
        let plans: Vec<ListTxn> = (0..count).map(|_| self.draw()).collect();
        self.pipeline(client, &plans).await;
    }

    /// Reads every set.
    pub(super) async fn read_all(&self, client: &mut SimClient<'_>) {
        let last = self.0.lock().transactions / TRANSACTIONS_PER_SET;
        for set in 0..=last {
            let plan = ListTxn { set, appends: Vec::new(), reads: (0..LISTS).collect() };
            let id = client.shared.next_id();
            self.record(&plan, id, None);
            let replies = client.insist(Method::Multi, &plan.commands(id)).await;
            self.record(&plan, id, Some(&SimOutcome::Done(replies)));
        }
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let events = &self.0.lock().events;
        let anomalies = checker::check(Workload::ListAppend, true, events).anomalies;
        let shown = anomalies.iter().map(|anomaly| {
            let ids: BTreeSet<_> = anomaly.events.iter().map(|at| events[*at].process).collect();
            format!("{anomaly}; see Redis requests {ids:?}")
        });
        shown.collect()
    }

    fn draw(&self) -> ListTxn {
        let mut history = self.0.lock();
        history.transactions += 1;
        let first = below(LISTS);
        let count = if percent(35) { 1 } else { 2 + below(LISTS - 1) };
        let lists = (first..first + count).map(|list| list % LISTS);
        let (appends, reads) = match below(100) {
            0..15 => (Vec::new(), (0..LISTS).collect()),
            15..30 => (Vec::new(), lists.collect()),
            _ => lists.partition(|_| percent(75)),
        };
        ListTxn { set: history.transactions / TRANSACTIONS_PER_SET, appends, reads }
    }

    async fn pipeline(&self, client: &mut SimClient<'_>, plans: &[ListTxn]) {
        let requests: Vec<_> = plans.iter().map(|it| it.request(client.shared.next_id())).collect();
        for (plan, request) in plans.iter().zip(&requests) {
            self.record(plan, request.id, None);
        }

        let outcomes = client.send(&requests).await;
        let mut lengths = Vec::new();
        for ((plan, request), outcome) in plans.iter().zip(&requests).zip(&outcomes) {
            self.record(plan, request.id, Some(outcome));
            let SimOutcome::Done(replies) = outcome else { continue };
            for (key, length) in plan.lengths(replies) {
                if lengths.iter().any(|(other, earlier)| *other == key && *earlier > length) {
                    client.shared.report(format!("pipeline-reordered: {key}: {request}"));
                }
                lengths.push((key, length));
            }
        }
    }

    /// Watches and reads all lists of a plan, and then appends. The reads belong to the
    /// transaction.
    async fn watching(&self, client: &mut SimClient<'_>, plan: ListTxn) {
        let lists = || plan.appends.iter().chain(&plan.reads);
        let keys: Vec<String> = lists().map(|list| plan.key(*list)).collect();
        let watch = format!("WATCH {}", keys.join(" "));
        let looks = [watch].into_iter().chain(lists().map(|list| plan.read(*list)));
        let looks: Vec<_> = looks.map(|it| client.request(Method::Alone, vec![it])).collect();
        let mut seen = Vec::new();
        for outcome in client.send(&looks).await {
            let SimOutcome::Done(mut replies) = outcome else { return client.disconnect() };
            seen.append(&mut replies);
        }
        let (before, read) = seen[1..].split_at(plan.appends.len());

        let id = client.shared.next_id();
        let commands = ListTxn { reads: Vec::new(), ..plan.clone() }.commands(id);
        let exec = [SimRequest { id, method: Method::Multi, commands }];
        self.record(&plan, id, None);
        let mut outcome = client.send_connected(&exec).await.remove(0);

        if let SimOutcome::Done(replies) = &mut outcome {
            for ((key, length), before) in plan.lengths(replies).into_iter().zip(before) {
                if length != numbers(before).len() as u64 + 1 {
                    client.shared.report(format!("watch-missed: {key} has changed before r{id}"));
                }
            }
            replies.extend_from_slice(read);
        } else {
            client.disconnect();
        }

        self.record(&plan, id, Some(&outcome));
    }

    /// Records the invocation of a transaction, or its outcome.
    fn record(&self, plan: &ListTxn, id: u32, outcome: Option<&SimOutcome>) {
        let (stage, replies) = match outcome {
            None => (Stage::Invoke, &[][..]),
            Some(SimOutcome::Done(replies)) => (Stage::Ok, &replies[..]),
            Some(SimOutcome::Failed) => (Stage::Fail, &[][..]),
            Some(SimOutcome::Unknown) => (Stage::Info, &[][..]),
        };
        let event = Event { process: id, stage, key: plan.name().into(), ..Event::default() };
        let list = |at: usize| {
            let numbers = numbers(replies.get(plan.appends.len() + at)?);
            Some(List { version: numbers.len() as u64, numbers })
        };

        let events = &mut self.0.lock().events;
        if plan.reads.iter().copied().eq(0..LISTS) {
            let lists = (0..LISTS).map(list).collect::<Option<_>>();
            return events.push(Event { value: lists.map_or(Value::None, Value::Lists), ..event });
        }

        for (at, read) in plan.reads.iter().enumerate() {
            let key = plan.key(*read).into();
            let list = list(at);
            let version = list.as_ref().map(|list| list.version);
            let value = list.map_or(Value::None, |list| Value::List(list.numbers));
            events.push(Event { key, value, version, ..event.clone() });
        }

        if !plan.appends.is_empty() {
            let mut lengths = plan.lengths(replies).into_iter().map(|(_, length)| length);
            let to = plan.appends.iter().map(|&list| Append { list, version: lengths.next() });
            let value = Value::Appends { number: id.into(), to: to.collect() };
            events.push(Event { action: Action::Append, value, ..event });
        }
    }
}

impl ListTxn {
    /// The name of the set. A hash tag keeps every third set in one group.
    fn name(&self) -> String {
        let set = self.set;
        if set % 3 == 2 { format!("{{set-{set}}}") } else { format!("set-{set}") }
    }

    fn key(&self, list: usize) -> String {
        part_key(&self.name(), list)
    }

    fn read(&self, list: usize) -> String {
        let key = self.key(list);
        if is_string(list) { format!("GET {key}") } else { format!("LRANGE {key} 0 -1") }
    }

    /// The appends, and then the reads.
    fn commands(&self, id: u32) -> Vec<String> {
        let appends = self.appends.iter().map(|&list| {
            let key = self.key(list);
            if is_string(list) {
                format!("APPEND {key} {id:06},")
            } else {
                format!("RPUSH {key} {id}")
            }
        });
        appends.chain(self.reads.iter().map(|list| self.read(*list))).collect()
    }

    fn request(&self, id: u32) -> SimRequest {
        let commands = self.commands(id);
        let method = match Method::draw(commands.len()) {
            Method::Script(keys) if self.appends.is_empty() && percent(40) => {
                Method::ReadOnlyScript(keys)
            }
            Method::Script(keys) if self.reads.is_empty() && percent(15) => {
                Method::FailingScript(keys)
            }
            method => method,
        };
        SimRequest { id, method, commands }
    }

    /// The key of each reply, and the number of its elements after the command.
    fn lengths(&self, replies: &[Reply]) -> Vec<(String, u64)> {
        let lists = self.appends.iter().chain(&self.reads).zip(replies);
        let lengths = lists.map(|(&list, reply)| match reply {
            Reply::Integer(length) => {
                let unit = if is_string(list) { ELEMENT_BYTES } else { 1 };
                (self.key(list), length.unsigned_abs() / unit)
            }
            reply => (self.key(list), numbers(reply).len() as u64),
        });
        lengths.collect()
    }
}

fn is_string(list: usize) -> bool {
    list % 2 == 1
}
