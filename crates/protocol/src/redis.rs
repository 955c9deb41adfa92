//! Redis commands on their way to a leader.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::command::{Access, Command, Keys, Run};
use keyspace::commands;
use keyspace::effect::{Effect, Message, Predecessors};
use keyspace::encoding::bounded::bounded;
use keyspace::redis::args::Args;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::{EFFECTS_MAX, PIPELINE_UNITS_MAX};
use sagedb_types::codec;
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_users::{Right, User};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The reply that the execution of a unit has produced, or why there is none.
pub type UnitResult = Result<Reply, CommandError>;

/// The Redis client that sends commands.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RedisClient {
    /// `None` if the client is unrestricted.
    pub user: Option<Arc<User>>,
    /// The longest string, in bytes (`--max-value-size`).
    pub value_bytes_max: usize,
    /// See [`keyspace::Context::is_importing`].
    pub is_importing: bool,
}

impl RedisClient {
    /// Whether a transaction of the client may lock a key, which keeps its writers waiting.
    pub fn may_lock(&self, key: &Key) -> bool {
        let may_read = |user: &User| user.check_key(&[], Right::Any, key).is_ok();
        self.user.as_deref().is_none_or(may_read)
    }
}

/// Units that one group executes in order. It may stop after any of them; see `Output::Replies`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pipeline {
    /// The client.
    pub client: Arc<RedisClient>,
    /// The key by which the request finds its group.
    pub route: Key,
    /// The units.
    #[serde(deserialize_with = "bounded::<_, _, PIPELINE_UNITS_MAX>")]
    pub units: Vec<Unit>,
    /// Whether no unit can have effects, so that the request needs no entry in the log.
    pub only_reads: bool,
    /// The number of connections that the units come from. If there are several, a unit aborts
    /// instead of waiting for a lock or for another thread.
    pub connections: u16,
}

/// A pipeline that only reads. It needs neither a write id nor an entry in the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Query(pub Arc<Pipeline>);

/// What executes atomically, and has one reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Unit {
    /// One command or script.
    Call(Invocation),
    /// `MULTI` … `EXEC`.
    Exec(Arc<Exec>),
    /// Returns the stamp of a key for `WATCH`: bytes that change with the key.
    Stamp(Key),
    /// Returns the last id of a stream, which `$` in a blocking `XREAD` stands for.
    LastId(Key),
    /// A pop from a list. If `redeliver-keys` has that list, the group keeps a copy of the
    /// elements, and the reply is [`Reply::Several`] with the command's reply and the key of that
    /// copy.
    Pop(Invocation),
    /// Deletes the copies of pops whose replies were delivered.
    Confirm(#[serde(deserialize_with = "bounded::<_, _, PIPELINE_UNITS_MAX>")] Vec<Key>),
    /// Returns their elements to the lists instead, and replies with the number of elements. The
    /// keys are in ascending order.
    Return(#[serde(deserialize_with = "bounded::<_, _, PIPELINE_UNITS_MAX>")] Vec<Key>),
    /// Restarts the leader's timers for pops whose replies are still being sent.
    Extend(#[serde(deserialize_with = "bounded::<_, _, PIPELINE_UNITS_MAX>")] Vec<Key>),
    /// Returns the [`Receipt`] of the earlier units of its request, which must all be of one
    /// connection.
    Receipt,
}

/// The versions that a request has given to keys. Each identifies one change, because the version
/// of a key never repeats. A receipt may lack changes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Receipt(pub Vec<(Key, Version)>);

impl Receipt {
    /// The longest encoding, in bytes. The group must be able to remember it with the replies.
    const BYTES_MAX: usize = 64 * 1024;
    /// The most bytes of a change besides its key.
    const CHANGE_BYTES_MAX: usize = 16;

    /// The reply to [`Unit::Receipt`] after these effects.
    pub fn reply(effects: &[Effect]) -> Reply {
        let mut receipt = Self::default();
        let mut bytes = 0;
        for effect in effects.iter().filter(|effect| effect.version > 0) {
            bytes += effect.key.as_bytes().len() + Self::CHANGE_BYTES_MAX;
            if bytes > Self::BYTES_MAX {
                break;
            }
            receipt.0.push((effect.key.clone(), effect.version));
        }
        Reply::Bulk(codec::encode(&receipt).into())
    }

    /// Adds the changes in such a reply, if it is valid.
    pub fn add(&mut self, reply: &Reply) {
        if let Reply::Bulk(encoded) = reply
            && let Ok(Self(changes)) = codec::decode(encoded, Self::BYTES_MAX)
        {
            self.0.extend(changes);
        }
    }
}

/// A transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Exec {
    /// The watched keys and their stamps. If one has changed, the reply is nil.
    #[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")]
    pub watched: Vec<(Key, Bytes)>,
    /// The commands.
    #[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")]
    pub calls: Vec<Invocation>,
}

/// One call of a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Invocation {
    /// The selected database.
    pub database: u8,
    /// The name and the arguments. For a script, the first argument is always its hash.
    pub args: Argv,
    /// The text of the script. A leader gets it only after [`Abort::UnknownScript`].
    ///
    /// [`Abort::UnknownScript`]: keyspace::redis::error::Abort::UnknownScript
    pub script: Option<Bytes>,
    /// What its messages must follow. The coordinator sets this.
    pub after: Predecessors,
}

/// What a blocking command waits for at a key. Commands that wait for the same thing compete.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Awaited {
    /// The elements of a list.
    Elements,
    /// The members of a sorted set.
    Members,
    /// The entries of a stream. Its readers consume nothing, so they don't compete.
    Entries {
        /// Tells the readers apart.
        reader: u64,
    },
    /// The entries of a stream that a consumer group with this name hasn't got.
    Group(Bytes),
}

impl Awaited {
    /// Whether it is [`Awaited::Group`].
    pub fn is_group(&self) -> bool {
        matches!(self, Self::Group(_))
    }
}

/// The arguments of a call, the first of which names its command. Clones share them.
#[derive(Clone, Default)]
pub struct Argv {
    args: Arc<[Bytes]>,
    command: Option<&'static Command>,
}

impl Argv {
    /// Looks up the command that the first argument names.
    pub fn new(args: Arc<[Bytes]>) -> Self {
        Self { command: args.first().and_then(|name| commands::find(name)), args }
    }

    /// For a caller that has looked up the command of the first argument.
    pub fn of_command(command: &'static Command, args: Arc<[Bytes]>) -> Self {
        Self { args, command: Some(command) }
    }

    /// The command, if it exists.
    pub fn command(&self) -> Option<&'static Command> {
        self.command
    }
}

impl FromIterator<Bytes> for Argv {
    fn from_iter<I: IntoIterator<Item = Bytes>>(args: I) -> Self {
        Self::new(args.into_iter().collect())
    }
}

impl From<Vec<Bytes>> for Argv {
    fn from(args: Vec<Bytes>) -> Self {
        args.into_iter().collect()
    }
}

impl Deref for Argv {
    type Target = [Bytes];

    fn deref(&self) -> &[Bytes] {
        &self.args
    }
}

impl PartialEq for Argv {
    fn eq(&self, other: &Self) -> bool {
        self.args == other.args
    }
}

impl Eq for Argv {}

impl fmt::Debug for Argv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.args.fmt(f)
    }
}

impl Serialize for Argv {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.args.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Argv {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let args: Vec<Bytes> = bounded::<_, _, EFFECTS_MAX>(deserializer)?;
        Ok(args.into())
    }
}

impl Invocation {
    /// A call of a command that is not a script.
    pub fn new(database: u8, args: Argv) -> Self {
        Self { database, args, script: None, after: Predecessors::default() }
    }

    /// The command, if it exists and the number of arguments fits.
    #[inline]
    pub fn command(&self) -> Result<&'static Command, CommandError> {
        let command = self.args.command.ok_or_else(|| CommandError::error("unknown command"))?;
        command.check_arity(&self.args).map(|()| command)
    }

    /// Whether the call can add data, so that it is refused if memory is full. As in Redis, that
    /// depends on the subcommand of `XGROUP`.
    pub fn grows(&self) -> bool {
        self.command().is_ok_and(|command| command.access_of(&self.args) == Access::Grow)
    }

    /// A cursor over the arguments.
    pub fn cursor(&self) -> Args<'_> {
        Args::new(&self.args, self.database)
    }

    /// `KEYS` and `ARGV` of a script.
    pub fn script_arguments(&self) -> Result<[&[Bytes]; 2], CommandError> {
        let mut args = self.cursor();
        args.bytes()?;
        let count = usize::try_from(args.integer()?);
        let count = count.map_err(|_| CommandError::error("Number of keys can't be negative"))?;
        let text = "Number of keys can't be greater than number of args";
        Ok([args.take(count).map_err(|_| CommandError::error(text))?, args.rest()])
    }

    /// For a blocking command, the keys on which it waits, and for what. `reader` identifies it.
    pub fn awaited(&self, reader: u64) -> Option<(Vec<Key>, Awaited)> {
        let command = self.command().ok().filter(|command| command.timeout.is_some())?;
        let mut keys = Vec::new();
        self.add_keys(&mut keys);
        if command.keys == Keys::TWO {
            // The target of a move.
            keys.truncate(1);
        }

        let awaited = match command.name {
            "bzmpop" | "bzpopmax" | "bzpopmin" => Awaited::Members,
            "xread" => Awaited::Entries { reader },
            "xreadgroup" => {
                let mut args =
                    self.args.iter().skip_while(|arg| !arg.eq_ignore_ascii_case(b"group"));
                Awaited::Group(args.nth(1)?.clone())
            }
            _ => Awaited::Elements,
        };
        Some((keys, awaited))
    }

    /// The message, if this is `PUBLISH` or `SPUBLISH`.
    pub fn message(&self) -> Option<Message> {
        let [name, channel, data] = &self.args[..] else { return None };
        let is_sharded = name.eq_ignore_ascii_case(b"spublish");
        let message = || Message { channel: channel.clone(), data: data.clone(), is_sharded };
        (is_sharded || name.eq_ignore_ascii_case(b"publish")).then(message)
    }

    /// Whether the call can publish a message.
    #[inline]
    pub fn may_publish(&self) -> bool {
        self.args.command.is_some_and(|command| {
            command.access > Access::Read
                && (matches!(command.run, Run::Script) || command.name.ends_with("publish"))
        })
    }

    /// The first declared key, if it is valid.
    pub fn first_key(&self) -> Option<Key> {
        names::key(self.database, self.command().ok()?.keys_of(&self.args).next()?).ok()
    }

    /// Adds the declared keys. Invalid ones are left out: the command will fail on them.
    pub fn add_keys(&self, keys: &mut Vec<Key>) {
        let Ok(command) = self.command() else { return };
        let names = command.keys_of(&self.args);
        keys.extend(names.filter_map(|name| names::key(self.database, name).ok()));
        if command.name == "sage.checkpoint" {
            keys.push(names::checkpoint(&self.args[1]));
        }
    }
}

impl Unit {
    /// Its commands.
    pub fn calls(&self) -> &[Invocation] {
        match self {
            Self::Call(call) | Self::Pop(call) => std::slice::from_ref(call),
            Self::Exec(exec) => &exec.calls,
            Self::Stamp(_)
            | Self::LastId(_)
            | Self::Confirm(_)
            | Self::Return(_)
            | Self::Extend(_)
            | Self::Receipt => &[],
        }
    }

    /// The same unit with other commands.
    #[must_use]
    pub fn map_calls(&self, map: impl Fn(&Invocation) -> Invocation) -> Self {
        match self {
            Self::Call(call) => Self::Call(map(call)),
            Self::Pop(call) => Self::Pop(map(call)),
            Self::Exec(exec) => {
                let calls = exec.calls.iter().map(map).collect();
                Self::Exec(Arc::new(Exec { watched: exec.watched.clone(), calls }))
            }
            Self::Stamp(_)
            | Self::LastId(_)
            | Self::Confirm(_)
            | Self::Return(_)
            | Self::Extend(_)
            | Self::Receipt => self.clone(),
        }
    }

    /// Whether one of its commands can publish a message.
    #[inline]
    pub fn may_publish(&self) -> bool {
        self.calls().iter().any(Invocation::may_publish)
    }

    /// The keys that the unit declares. Scripts and a few commands can use others, too.
    pub fn keys(&self) -> Vec<Key> {
        let mut keys = match self {
            Self::Call(_) | Self::Pop(_) | Self::Receipt => Vec::new(),
            Self::Confirm(kept) | Self::Return(kept) | Self::Extend(kept) => kept.clone(),
            Self::Exec(exec) => exec.watched.iter().map(|(key, _)| key.clone()).collect(),
            Self::Stamp(key) | Self::LastId(key) => vec![key.clone()],
        };
        self.calls().iter().for_each(|call| call.add_keys(&mut keys));
        keys
    }

    /// The most that one of its commands can do.
    #[inline]
    pub fn access(&self) -> Access {
        if let Self::Confirm(_) | Self::Return(_) | Self::Extend(_) = self {
            return Access::Write;
        }
        let commands = self.calls().iter().filter_map(|call| call.command().ok());
        commands.map(|command| command.access).max().unwrap_or(Access::Read)
    }

    /// The approximate length of its encoding without scripts, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        let mut bytes = 0;
        for call in self.calls() {
            bytes += call.after.bytes() + call.args.iter().map(|arg| arg.len() + 4).sum::<usize>();
        }

        match self {
            Self::Exec(exec) => {
                for (key, stamp) in &exec.watched {
                    bytes += key.as_bytes().len() + stamp.len() + 4;
                }
            }
            Self::Confirm(kept) | Self::Return(kept) | Self::Extend(kept) => {
                for key in kept {
                    bytes += key.as_bytes().len() + 2;
                }
            }
            Self::Call(_) | Self::Pop(_) | Self::Stamp(_) | Self::LastId(_) | Self::Receipt => {}
        }
        bytes
    }

    /// Splits the ascending keys of kept pops into those of one [`Unit::Confirm`],
    /// [`Unit::Return`] or [`Unit::Extend`] each.
    pub fn of_same_list(kept: &[Key]) -> impl DoubleEndedIterator<Item = Vec<Key>> {
        let lists =
            kept.chunk_by(|one, next| names::staging_token(one) == names::staging_token(next));
        lists.flat_map(|kept| kept.chunks(PIPELINE_UNITS_MAX)).map(<[Key]>::to_vec)
    }
}
