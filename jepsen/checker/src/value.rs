//! What operations write and read, reduced to what identifies each write.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Accounts of a bank.
pub const ACCOUNTS: usize = 5;
/// What each account is opened with.
pub const OPENING_BALANCE: i64 = 100;
/// Lists of a set.
pub const LISTS: usize = 4;

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Value {
    /// Not known yet, as when a read is invoked.
    #[default]
    None,
    /// The number of the write that the value comes from; 0 if the key has no value.
    Number(u64),
    Cas {
        from: u64,
        to: u64,
    },
    List(Vec<u64>),
    /// What one transaction appends to some lists of a set.
    Appends {
        number: u64,
        to: Vec<Append>,
    },
    /// A snapshot of all lists of a set.
    Lists(Vec<List>),
    Transfer {
        /// Unique in the run and never 0.
        id: u64,
        puts: Vec<Put>,
    },
    /// A transfer whose balances the server computes. It completes as a [`Value::Transfer`].
    Payment(Payment),
    /// A snapshot of all accounts of a bank.
    Bank(Vec<Account>),
    /// What one transaction writes to two keys, in this order.
    Pair([KeyWrite; 2]),
    /// The changes that a watcher received, in this order.
    Changes(Vec<Change>),
    /// The commands of a pipeline that have succeeded, in this order.
    Pipeline(Vec<Command>),
    /// A value that no write of the key explains, verbatim.
    Foreign(String),
}

/// An append to one list of a set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Append {
    pub list: usize,
    /// The list's new version, once acknowledged.
    pub version: Option<u64>,
}

/// A list as it was read; empty and 0 if it has no value.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct List {
    pub numbers: Vec<u64>,
    pub version: u64,
}

/// What a transfer writes to one account.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Put {
    pub account: usize,
    /// The transfer whose balance it replaces; 0 for none.
    pub after: u64,
    pub balance: i64,
    /// The account's new version, once acknowledged.
    pub version: Option<u64>,
}

/// Moves an amount between two accounts of a bank that gives credit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Payment {
    /// Unique in the run and never 0.
    pub id: u64,
    pub from: usize,
    pub to: usize,
    pub amount: i64,
}

impl Payment {
    /// Both accounts, each with the change of its balance.
    pub fn changes(self) -> [(usize, i64); 2] {
        [(self.from, -self.amount), (self.to, self.amount)]
    }
}

/// An account as it was read; all zero if it has no value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Account {
    pub balance: i64,
    /// The transfer that wrote the balance.
    pub by: u64,
    pub version: u64,
}

/// One of the two writes of a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyWrite {
    pub key: Arc<str>,
    pub number: u64,
    /// The key's new version, once acknowledged.
    pub version: Option<u64>,
}

/// An atomic command on counters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Command {
    /// Whether it adds 1 to each of its counters, or only reads them.
    pub increments: bool,
    /// The number of each counter, and its count afterwards.
    pub counts: Vec<(u8, u64)>,
}

/// A change as a watcher received it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Change {
    pub key: Arc<str>,
    /// `put`, `delete` or `expire`, as the API spells it.
    pub kind: String,
    pub value: Value,
    pub version: u64,
}

impl Value {
    /// Whether it is a whole bank or set of lists, as one transaction has read it.
    pub(crate) fn is_whole(&self) -> bool {
        matches!(self, Self::Bank(_) | Self::Lists(_))
    }

    /// The number of the write that made the version in a response; 0 if the response does not
    /// identify it.
    pub fn number(&self) -> u64 {
        match self {
            Self::Number(number)
            | Self::Cas { to: number, .. }
            | Self::Appends { number, .. }
            | Self::Payment(Payment { id: number, .. })
            | Self::Transfer { id: number, .. } => *number,
            Self::List(list) => list.last().copied().unwrap_or(0),
            Self::Pair([first, _]) => first.number,
            Self::None
            | Self::Lists(_)
            | Self::Bank(_)
            | Self::Changes(_)
            | Self::Pipeline(_)
            | Self::Foreign(_) => 0,
        }
    }
}

/// The key of an account of a bank, or of a list of a set. They belong to any groups.
pub fn part_key(name: &str, part: usize) -> String {
    format!("{name}:{}", letter(part))
}

/// Accounts and lists are `a`, `b`, `c` and so on.
pub fn letter(part: usize) -> char {
    u8::try_from(part).ok().and_then(|at| b'a'.checked_add(at)).map_or('?', char::from)
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => write!(f, "?"),
            Self::Number(0) => write!(f, "none"),
            Self::Number(number) => write!(f, "{number}"),
            Self::Cas { from, to } => write!(f, "{from} → {to}"),
            Self::List(list) => write!(f, "{list:?}"),
            Self::Appends { number, to } => {
                write!(f, "{number} to {}", join(to, |one| letter(one.list).into()))
            }
            Self::Lists(lists) => write!(f, "{}", join(lists, |one| format!("{:?}", one.numbers))),
            Self::Transfer { id, puts } => {
                let put = |put: &Put| format!("{} {}", letter(put.account), put.balance);
                write!(f, "{id}: {}", join(puts, put))
            }
            Self::Payment(Payment { id, from, to, amount }) => {
                write!(f, "{id}: {amount} from {} to {}", letter(*from), letter(*to))
            }
            Self::Bank(accounts) => {
                write!(f, "{}", join(accounts, |one| format!("{} (by {})", one.balance, one.by)))
            }
            Self::Pair(pair) => {
                write!(f, "{}", join(pair, |one| format!("{} {}", one.key, one.number)))
            }
            Self::Pipeline(commands) => {
                let command = |Command { increments, counts }: &Command| {
                    let counts = counts.iter().map(|(key, count)| format!("{key}={count}"));
                    let verb = if *increments { "incr" } else { "get" };
                    format!("{verb} {}", counts.collect::<Vec<_>>().join(" "))
                };
                write!(f, "{}", join(commands, command))
            }
            Self::Changes(changes) => {
                let change = |one: &Change| {
                    format!("{} {} {} v{}", one.kind, one.key, one.value, one.version)
                };
                write!(f, "{}", join(changes, change))
            }
            Self::Foreign(text) => write!(f, "foreign {text:?}"),
        }
    }
}

fn join<T>(items: &[T], text: impl Fn(&T) -> String) -> String {
    items.iter().map(text).collect::<Vec<_>>().join(", ")
}
