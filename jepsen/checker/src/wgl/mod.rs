//! Decides whether the history of one register is linearizable: whether its operations have an
//! order that explains every result and respects real-time order, so that no operation comes before
//! one that had returned when it was called (Herlihy and Wing, "Linearizability", 1990).
//!
//! The search is that of Wing and Gong with Lowe's memoization ("Testing for linearizability",
//! 2017): take operations that may come next, backtrack when an operation has returned without
//! being taken, and never visit the same set of taken operations with the same value twice. Three
//! rules make it fast where values identify their writes: a read is taken as soon as it fits; an
//! unobserved write is taken just before another; and no value is overwritten while an observer is
//! missing.
//!
//! An operation of unknown outcome never returns: it may be taken at any time after its call, or
//! not at all. [`Search::new`] explains why most of them cost nothing.

mod shrink;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;

/// What an operation did to the register. Values are positive; 0 is no value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Input {
    /// Writing 0 is a delete.
    Write(u64),
    Cas {
        from: u64,
        to: u64,
    },
    Read(u64),
}

impl Input {
    /// The value that the register must have had for this to happen.
    pub(crate) fn observes(self) -> Option<u64> {
        match self {
            Self::Write(_) => None,
            Self::Cas { from, .. } => Some(from),
            Self::Read(read) => Some(read),
        }
    }

    fn writes(self) -> Option<u64> {
        match self {
            Self::Write(value) | Self::Cas { to: value, .. } => Some(value),
            Self::Read(_) => None,
        }
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write(0) => write!(f, "delete"),
            Self::Write(value) => write!(f, "write {value}"),
            Self::Cas { from, to } => write!(f, "cas {from} {to}"),
            Self::Read(value) => write!(f, "read {value}"),
        }
    }
}

/// An operation that succeeded, or whose outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Op {
    /// When it was called. No two calls or returns happen at the same time.
    pub(crate) call: usize,
    /// When it returned; `None` if its outcome is unknown.
    pub(crate) ret: Option<usize>,
    pub(crate) input: Input,
}

impl Op {
    fn is_open_delete(&self) -> bool {
        self.ret.is_none() && self.input == Input::Write(0)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Linearizable,
    /// The positions of operations that have no order even without the others. Each is needed.
    Violation(Vec<usize>),
    /// The search ran out of steps.
    Unknown,
}

/// Checks one register. `ops` are in the order of their calls.
pub(crate) fn check(ops: &[Op], steps_max: u64) -> Verdict {
    match Search::new(ops).run(steps_max) {
        Some(true) => Verdict::Linearizable,
        Some(false) => Verdict::Violation(shrink::shrink(ops, steps_max)),
        None => Verdict::Unknown,
    }
}

/// Where the list of nodes begins and ends.
const HEAD: usize = 0;

/// A call or a return in a linked list in the order of time, without those of taken operations.
#[derive(Clone, Copy, Debug)]
struct Node {
    op: usize,
    is_call: bool,
    /// The node of the operation's return; this node itself if there is none, or if this is it.
    ret: usize,
    next: usize,
    before: usize,
}

struct Search<'a> {
    ops: &'a [Op],
    nodes: Vec<Node>,
    /// How many operations have returned and are not taken yet.
    missing: usize,
    value: u64,
    /// One bit for each operation.
    taken: Vec<u64>,
    /// Taken operations of unknown outcome.
    open: BTreeSet<usize>,
    values: HashMap<u64, Usage>,
    stack: Vec<SearchFrame>,
    /// The last operation that is taken.
    last: usize,
    memo: HashSet<Memo>,
}

/// How many operations use a value.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    writers: usize,
    observers: usize,
    /// Observers that have returned and are not taken yet.
    missing: usize,
}

/// One operation that changed the value, and everything that was taken with it for free.
struct SearchFrame {
    /// Nodes in the order in which they were taken.
    nodes: Vec<usize>,
    choice: usize,
    value_before: u64,
    last_before: usize,
}

/// A set of taken operations and a value.
///
/// Every operation before the first missing one is taken, so the bits from there to the last taken
/// one identify the set, together with the open operations.
#[derive(PartialEq, Eq, Hash)]
struct Memo {
    first: usize,
    bits: Box<[u64]>,
    open: Box<[usize]>,
    value: u64,
}

impl<'a> Search<'a> {
    /// Leaves out writes of unknown outcome whose value was never observed. In any order that has
    /// such a write, the next operation after it overwrites the value, so the order without it
    /// explains the same results; and an order without it is one in which it never happened.
    fn new(ops: &'a [Op]) -> Self {
        let mut values: HashMap<u64, Usage> = HashMap::new();
        for op in ops {
            if let Some(value) = op.input.writes() {
                values.entry(value).or_default().writers += 1;
            }
            if let Some(value) = op.input.observes() {
                let usage = values.entry(value).or_default();
                usage.observers += 1;
                usage.missing += usize::from(op.ret.is_some());
            }
        }

        // An open operation may never take effect, so it matters only if its value is observed.
        let matters = |op: &Op| {
            let observed = |value: u64| values[&value].observers > 0;
            op.ret.is_some() || op.input.writes().is_some_and(observed)
        };
        let mut events: Vec<(usize, usize, bool)> = Vec::new();
        for (at, op) in ops.iter().enumerate().filter(|(_, op)| matters(op)) {
            events.push((op.call, at, true));
            events.extend(op.ret.map(|ret| (ret, at, false)));
        }
        events.sort_unstable();

        Self {
            ops,
            nodes: list(ops.len(), events),
            missing: ops.iter().filter(|op| op.ret.is_some()).count(),
            value: 0,
            taken: vec![0; ops.len() / 64 + 1],
            open: BTreeSet::new(),
            values,
            stack: Vec::new(),
            last: 0,
            memo: HashSet::new(),
        }
    }

    /// Whether there is an order; `None` if `steps_max` steps do not decide it.
    fn run(mut self, steps_max: u64) -> Option<bool> {
        self.take_reads();
        let mut at = self.nodes[HEAD].next;
        // Open deletes are interchangeable, so only the first one in the list is ever tried.
        let mut delete_seen = false;

        for _ in 0..steps_max {
            if self.missing == 0 {
                return Some(true);
            }

            let node = self.nodes[at];
            if at == HEAD || !node.is_call {
                // An operation has returned, and nothing that may come before it fits.
                let Some(choice) = self.backtrack() else { return Some(false) };
                at = self.nodes[choice].next;
                delete_seen = self.open_delete_before(at);
                continue;
            }

            let op = self.ops[node.op];
            let pointless = op.is_open_delete() && (delete_seen || self.value == 0);
            delete_seen |= op.is_open_delete();
            if !pointless && self.may_overwrite(op) && self.choose(at) {
                at = self.nodes[HEAD].next;
                delete_seen = false;
            } else {
                at = node.next;
            }
        }
        None
    }

    /// Whether this operation changes the value and may come next. A value with a single writer
    /// must stay until every observer that returned has been taken.
    fn may_overwrite(&self, op: Op) -> bool {
        let usage = self.values.get(&self.value).copied().unwrap_or_default();
        let missing = match op.input {
            Input::Read(_) => return false,
            Input::Cas { from, .. } if from != self.value => return false,
            Input::Cas { .. } => usage.missing - usize::from(op.ret.is_some()),
            Input::Write(_) => usage.missing,
        };
        missing == 0 || self.value == 0 || usage.writers > 1
    }

    fn open_delete_before(&self, at: usize) -> bool {
        let mut before = self.nodes[HEAD].next;
        while before != at && before != HEAD {
            if self.ops[self.nodes[before].op].is_open_delete() {
                return true;
            }
            before = self.nodes[before].next;
        }
        false
    }

    /// Takes an operation that changes the value and, for free, unobserved writes that may come
    /// just before it and reads of the new value. Undoes all of that and returns false if the memo
    /// has the resulting state.
    fn choose(&mut self, choice: usize) -> bool {
        let value_before = self.value;
        let last_before = self.last;
        let input = self.ops[self.nodes[choice].op].input;

        let mut nodes = Vec::new();
        if matches!(input, Input::Write(_)) {
            nodes = self.unobserved_writes(choice);
            for at in &nodes {
                self.take(*at);
            }
        }

        self.take(choice);
        nodes.push(choice);
        self.value = input.writes().expect("a read is never chosen");
        nodes.extend(self.take_reads());
        self.stack.push(SearchFrame { nodes, choice, value_before, last_before });

        let memo = self.memo();
        if self.memo.insert(memo) {
            return true;
        }
        self.backtrack();
        false
    }

    /// The calls before the first return: one of them comes next.
    fn candidates(&self) -> impl Iterator<Item = usize> {
        let first = self.nodes[HEAD].next;
        std::iter::successors(Some(first), |at| Some(self.nodes[*at].next))
            .take_while(|at| *at != HEAD && self.nodes[*at].is_call)
    }

    fn unobserved_writes(&self, choice: usize) -> Vec<usize> {
        let free = |at: &usize| {
            let op = self.ops[self.nodes[*at].op];
            let Input::Write(value) = op.input else { return false };
            op.ret.is_some() && self.values[&value].observers == 0 && *at != choice
        };
        self.candidates().filter(free).collect()
    }

    /// Takes every read of the current value that may come next. Reads change nothing, so sooner is
    /// never worse than later.
    fn take_reads(&mut self) -> Vec<usize> {
        let mut taken = Vec::new();
        loop {
            let fits = |at: &usize| self.ops[self.nodes[*at].op].input == Input::Read(self.value);
            let reads: Vec<usize> = self.candidates().filter(fits).collect();
            if reads.is_empty() {
                return taken;
            }
            for at in &reads {
                self.take(*at);
            }
            taken.extend(reads);
        }
    }

    fn take(&mut self, call: usize) {
        let at = self.nodes[call].op;
        for node in self.nodes_of(call) {
            let Node { before, next, .. } = self.nodes[node];
            self.nodes[before].next = next;
            self.nodes[next].before = before;
        }

        self.taken[at / 64] |= 1 << (at % 64);
        self.last = self.last.max(at);
        if self.ops[at].ret.is_none() {
            self.open.insert(at);
            return;
        }

        self.missing -= 1;
        if let Some(usage) = self.observed(at) {
            usage.missing -= 1;
        }
    }

    /// Undoes [`take`](Self::take). What was taken last must be put back first.
    fn put_back(&mut self, call: usize) {
        let at = self.nodes[call].op;
        for node in self.nodes_of(call).rev() {
            let Node { before, next, .. } = self.nodes[node];
            self.nodes[before].next = node;
            self.nodes[next].before = node;
        }

        self.taken[at / 64] &= !(1 << (at % 64));
        if self.ops[at].ret.is_none() {
            self.open.remove(&at);
            return;
        }

        self.missing += 1;
        if let Some(usage) = self.observed(at) {
            usage.missing += 1;
        }
    }

    /// The usage of the value that an operation observes.
    fn observed(&mut self, at: usize) -> Option<&mut Usage> {
        self.values.get_mut(&self.ops[at].input.observes()?)
    }

    /// The nodes of an operation's call and return.
    fn nodes_of(&self, call: usize) -> impl DoubleEndedIterator<Item = usize> + use<> {
        let ret = self.nodes[call].ret;
        [call, ret].into_iter().take(if ret == call { 1 } else { 2 })
    }

    /// Undoes the last step and returns what was chosen in it.
    fn backtrack(&mut self) -> Option<usize> {
        let step = self.stack.pop()?;
        for at in step.nodes.iter().rev() {
            self.put_back(*at);
        }
        (self.value, self.last) = (step.value_before, step.last_before);
        Some(step.choice)
    }

    fn memo(&self) -> Memo {
        let mut at = self.nodes[HEAD].next;
        while at != HEAD && self.ops[self.nodes[at].op].ret.is_none() {
            at = self.nodes[at].next;
        }
        let first = if at == HEAD { self.ops.len() } else { self.nodes[at].op };
        let from = first / 64;
        let to = self.last / 64;
        let bits = if from <= to { &self.taken[from..=to] } else { &[] };
        let open = self.open.iter().copied().collect();
        Memo { first, bits: bits.into(), open, value: self.value }
    }
}

/// Links all calls and returns, given as (time, operation, is a call).
fn list(ops: usize, events: Vec<(usize, usize, bool)>) -> Vec<Node> {
    let head = Node { op: 0, is_call: false, ret: HEAD, next: HEAD, before: HEAD };
    let mut nodes = vec![head];
    let mut calls = vec![HEAD; ops];

    for (_, op, is_call) in events {
        let at = nodes.len();
        nodes.push(Node { op, is_call, ret: at, next: HEAD, before: at - 1 });
        nodes[at - 1].next = at;
        if is_call {
            calls[op] = at;
        } else {
            nodes[calls[op]].ret = at;
        }
    }

    nodes[HEAD].before = nodes.len() - 1;
    nodes
}
