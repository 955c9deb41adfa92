//! Runs sessions against a scripted node, and compares what executes with what was asked for.

use std::sync::LazyLock;

use super::*;

/// The commands that sequences consist of. Each write gets its position as its value.
const COMMANDS: [&str; 12] = [
    "multi",
    "exec",
    "exec x",
    "discard",
    "watch k",
    "unwatch",
    "select 1",
    "auth ann secret",
    "reset",
    "publish news 1",
    "ping",
    "set k #",
];

static USERS: LazyLock<Arc<UserTable>> =
    LazyLock::new(|| table("user default on nopass ~* &* +@all\nuser ann on >secret ~* &* +@all"));
/// Provisional users that deny more than those of the cluster.
static SEED: LazyLock<Arc<UserTable>> =
    LazyLock::new(|| table("user default on nopass ~* &* +@all -multi -select -exec"));
static ANN: LazyLock<Login> = LazyLock::new(|| USERS.log_in("ann", b"secret").expect("a login"));

fn table(text: &str) -> Arc<UserTable> {
    Arc::new(UserTable::parse(text).expect("valid users"))
}

fn argv(command: &str) -> Argv {
    command.split(' ').map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect()
}

/// A refusal that Redis would not give.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// The request or check of the command fails.
    Unavailable,
    Moved,
    Isolated,
    Skipped,
    Shed,
    /// The node can't read the users until this command is answered.
    UnknownUsers,
    /// The same, and its provisional users deny the command.
    SeedDenies,
}

impl Fault {
    const ALL: [Self; 7] = [
        Self::Unavailable,
        Self::Moved,
        Self::Isolated,
        Self::Skipped,
        Self::Shed,
        Self::UnknownUsers,
        Self::SeedDenies,
    ];

    fn can_hit(self, command: &str) -> bool {
        match self {
            Self::Unavailable => {
                ["auth", "exec", "ping", "publish", "set", "watch"].contains(&command)
            }
            Self::Moved => ["set", "watch"].contains(&command),
            Self::UnknownUsers => ["auth", "publish", "set", "unwatch", "watch"].contains(&command),
            Self::SeedDenies => ["exec", "multi", "select"].contains(&command),
            Self::Isolated | Self::Skipped | Self::Shed => true,
        }
    }
}

/// The context with which a write has executed, or should.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Write {
    database: u8,
    is_ann: bool,
    /// The number of writes in its transaction.
    transaction: Option<usize>,
    is_watched: bool,
}

/// A session, and the node that it runs on.
struct Run<'a> {
    commands: &'a [Argv],
    /// The fault, and the position of the command that it hits.
    fault: Option<(Fault, usize)>,
    session: Session,
    node: NodeView,
    answers: Vec<Answer>,
    /// By the position of their commands.
    writes: Vec<Option<Write>>,
    /// The most units that have waited for one request.
    units_max: usize,
    is_closed: bool,
}

impl<'a> Run<'a> {
    fn new(commands: &'a [Argv], fault: Option<(Fault, usize)>, is_pipelined: bool) -> Self {
        let node = NodeView {
            users: Arc::clone(&USERS),
            users_version: 1,
            has_loaded_users: true,
            is_cluster_port: matches!(fault, Some((Fault::Moved, _))),
            ..NodeView::default()
        };
        let mut run = Self {
            commands,
            fault,
            session: Session::default(),
            node,
            answers: Vec::new(),
            writes: vec![None; commands.len()],
            units_max: 0,
            is_closed: false,
        };
        // The view of the node changes only between batches.
        let ends_batch = |end: usize| match fault {
            _ if !is_pipelined || end == commands.len() => true,
            None | Some((Fault::Unavailable | Fault::Moved, _)) => false,
            Some((_, at)) => end == at || end == at + 1,
        };
        let mut start = 0;
        for end in (1..=commands.len()).filter(|end| ends_batch(*end)) {
            if !run.is_closed {
                run.send(start, end);
            }
            start = end;
        }
        run
    }

    fn send(&mut self, start: usize, end: usize) {
        let (fault, at) = self.fault.map_or((None, 0), |(fault, at)| (Some(fault), at));
        let is_provisional =
            matches!(fault, Some(Fault::UnknownUsers | Fault::SeedDenies)) && start <= at;
        let is_seed = is_provisional && fault == Some(Fault::SeedDenies);
        self.node.users = Arc::clone(if is_seed { &SEED } else { &USERS });
        self.node.users_version = u64::from(!is_provisional);
        self.node.has_loaded_users = !is_provisional;
        self.node.is_isolated = self.fault == Some((Fault::Isolated, start));
        let input = match fault {
            Some(Fault::Skipped) if start == at => {
                Input::Skipped(self.commands[at].command(), CommandError::error("too large"))
            }
            Some(Fault::Shed) if start == at => Input::Shed(1, unavailable()),
            _ => Input::Commands(self.commands[start..end].to_vec()),
        };
        self.session.handle(Input::Silence(Duration::from_secs(5)), &self.node);
        self.session.handle(input, &self.node);
        while let Some(action) = self.session.poll(&self.node) {
            let outcome = match action {
                Action::Reply(answer) => {
                    self.answers.push(answer);
                    continue;
                }
                Action::Notify(_) => continue,
                Action::Close(_) => return self.is_closed = true,
                Action::Execute => Input::Executed(vec![Some(self.execute())]),
                Action::Check(check) => Input::Checked(self.check(&check, end).map(|()| None)),
                Action::Run(request) => self.answer(&request),
            };
            self.session.handle(outcome, &self.node);
        }
    }

    /// Whether the fault hits the first command without a reply.
    fn is_unavailable(&self) -> bool {
        self.fault == Some((Fault::Unavailable, self.answers.len()))
    }

    fn check(&self, check: &Check, batch_end: usize) -> Result<(), CommandError> {
        let position = batch_end - self.session.received.len() - 1;
        match check {
            Check::LoadUsers => Err(unavailable()),
            Check::Redirect { .. } if self.fault == Some((Fault::Moved, position)) => {
                Err(CommandError::Refused("MOVED 7629 other:7000".into()))
            }
            _ => Ok(()),
        }
    }

    fn execute(&mut self) -> UnitResult {
        if self.is_unavailable() {
            return Err(unavailable());
        }
        let units = self.session.execution(&self.node).units;
        self.units_max = self.units_max.max(units.len());

        let unit = &units[0];
        let sets = || unit.calls().iter().filter(|call| call.args[0] == "set");
        for call in sets() {
            let write = Write {
                database: call.database,
                is_ann: self.session.context.user().is_some(),
                transaction: matches!(unit, Unit::Exec(_)).then(|| sets().count()),
                is_watched: matches!(unit, Unit::Exec(exec) if !exec.watched.is_empty()),
            };
            let position = usize::from(call.args[2][0] - b'0');
            assert_eq!(self.writes[position].replace(write), None, "a write has executed twice");
        }
        Ok(match unit {
            Unit::Exec(exec) => Reply::Array(vec![Reply::OK; exec.calls.len()]),
            _ => Reply::OK,
        })
    }

    fn answer(&self, request: &Request) -> Input {
        let name = if let Request::Command(command, ..) = request { command.name } else { "" };
        let (reply, change) = match (request, name) {
            _ if self.is_unavailable() || name == "auth" && !self.node.has_loaded_users => {
                return Input::Done(Err(unavailable()), Vec::new());
            }
            (Request::Stamps(keys), _) => (Reply::Array(vec![Reply::bulk("1"); keys.len()]), None),
            (_, "auth") => (Reply::OK, Some(Change::Login(ANN.clone()))),
            (_, "reset") => (Reply::OK, Some(Change::Reset)),
            (_, "subscribe") => (Reply::Several(Vec::new()), None),
            _ => (Reply::OK, None),
        };
        Input::Done(Ok(reply), change.into_iter().collect())
    }

    /// The code of the error that a command has got.
    fn error(&self, position: usize) -> Option<&str> {
        match &self.answers.get(position)?.result {
            Err(CommandError::Refused(text)) => text.split(' ').next(),
            Err(_) => Some("UNAVAILABLE"),
            Ok(_) => None,
        }
    }

    /// The first word of each reply that the client gets.
    fn replies(&self) -> String {
        let sent = (0..self.answers.len()).filter(|at| !self.answers[*at].is_muted);
        let words: Vec<&str> = sent.map(|at| self.error(at).unwrap_or("ok")).collect();
        words.join(" ") + if self.is_closed { " closed" } else { "" }
    }

    /// What Redis would have executed. A client that could check its replies follows `-MOVED`, and
    /// sends a transaction again after `-UNAVAILABLE`.
    fn intended(&self) -> Vec<Option<Write>> {
        let mut intended = vec![None; self.commands.len()];
        let mut context = Write::default();
        // The writes, the database after them, and whether the transaction has failed.
        let mut queue: Option<(Vec<_>, u8, bool)> = None;
        for (position, args) in self.commands.iter().enumerate() {
            match (&args[0][..], &mut queue) {
                (b"reset", _) => (context, queue) = (Write::default(), None),
                (b"multi", None) => queue = Some((Vec::new(), context.database, false)),
                (b"exec", Some((writes, database, false))) if args.len() == 1 => {
                    let transaction = Some(writes.len());
                    for (at, database) in writes.drain(..) {
                        intended[at] = Some(Write { database, transaction, ..context });
                    }
                    // Redis would have discarded it, too, if a cluster client ignores `-MOVED`.
                    if !matches!(self.fault, Some((Fault::Moved, _)))
                        || self.error(position).is_none()
                    {
                        context.database = *database;
                    }
                    context.is_watched &= self.error(position) == Some("UNAVAILABLE");
                    queue = None;
                }
                (b"exec", None) if args.len() == 1 => {}
                (b"exec", _) | (b"discard", Some(_)) => (context.is_watched, queue) = (false, None),
                (b"auth", Some((.., has_failed))) => *has_failed = true,
                (b"select", Some((_, database, _))) => *database = 1,
                (b"set", Some((writes, database, _))) => writes.push((position, *database)),
                (b"auth", None) => context.is_ann = true,
                (b"select", None) => context.database = 1,
                (b"set", None) => intended[position] = Some(Write { is_watched: false, ..context }),
                (b"watch", None) => context.is_watched = true,
                (b"unwatch", None) => context.is_watched = false,
                _ => {}
            }
        }
        intended
    }

    /// The rule that this run has broken.
    fn violation(&self, is_pipelined: bool) -> Option<&'static str> {
        let is_in_order =
            |(answer, sent): (&Answer, &Argv)| answer.args.is_empty() || answer.args == *sent;
        if !self.answers.iter().zip(self.commands).all(is_in_order)
            || self.answers.len() > self.commands.len()
            || self.answers.len() < self.commands.len() && !self.is_closed
        {
            return Some("not one reply per command");
        }
        let intended = self.intended();
        let Some((fault, at)) = self.fault else {
            return (self.writes != intended).then_some("differs from Redis");
        };
        for (executed, intended) in self.writes.iter().zip(intended) {
            let Some(executed) = executed else { continue };
            // A watch that stays can only abort more.
            let intended = intended.map(|write| Write {
                is_watched: write.is_watched || executed.is_watched,
                ..write
            });
            if Some(executed) != intended.as_ref() {
                return Some("a write has executed without its context");
            }
        }
        // After a client has followed `-MOVED`, its pool may give the connection to another one.
        let is_only_error =
            |exec| (0..exec).all(|other| other == at || self.error(other).is_none());
        let is_discarded = |exec: usize| {
            self.commands[exec].len() == 1
                && self.error(exec) == Some("EXECABORT")
                && is_only_error(exec)
        };
        let began_elsewhere = self.commands[at][0] == "watch"
            && self.commands[..at].iter().all(|args| args[0] != "watch" && args[0] != "multi");
        (fault == Fault::Moved && !is_pipelined && began_elsewhere)
            .then(|| (at..self.commands.len()).any(is_discarded))?
            .then_some("a redirected WATCH has discarded an unrelated transaction")
    }
}

fn unavailable() -> CommandError {
    CommandError::Unavailable("no quorum".into())
}

/// `SAGE_BUG` can plant the bugs that connections have had.
#[test]
#[ignore = "slow"]
fn no_sequence_of_commands_and_refusals_executes_a_write_without_its_context() {
    sagedb_base::planted::plant().expect("SAGE_BUG names a planted bug");
    let alphabets =
        [0, 1, 2, 3].map(|at| COMMANDS.map(|line| argv(&line.replace('#', &at.to_string()))));
    let tail = ["set k 4", "exec"].map(argv);
    let mut runs = 0;
    for number in 0..COMMANDS.len().pow(4) {
        let digit = |place: u32| {
            &alphabets[place as usize][number / COMMANDS.len().pow(place) % COMMANDS.len()]
        };
        let commands: Vec<Argv> = (0..4).map(digit).chain(&tail).cloned().collect();
        let faults = commands.iter().enumerate().flat_map(|(at, args)| {
            let name = args.command().expect("a command").name;
            Fault::ALL
                .into_iter()
                .filter(move |fault| fault.can_hit(name))
                .map(move |fault| (fault, at))
        });
        for fault in faults.map(Some).chain([None]) {
            for is_pipelined in [false, true] {
                let run = Run::new(&commands, fault, is_pipelined);
                if let Some(violation) = run.violation(is_pipelined) {
                    let Run { writes, .. } = &run;
                    let replies = run.replies();
                    panic!(
                        "{violation}: {commands:?}, {fault:?}, {is_pipelined}: {replies}, {writes:?}"
                    );
                }
                runs += 1;
            }
        }
    }
    assert!(runs > 500_000, "only {runs} runs");
}

#[test]
fn refusals_and_switched_off_replies_look_as_in_redis() {
    let moved = Some((Fault::Moved, 0));
    for (sent, fault, expected) in [
        ("multi, exec x, exec", None, "ok EXECABORT ERR"),
        ("client reply skip, subscribe news, ping", None, "ok ok"),
        ("client reply skip, ping, ping", None, "ok"),
        ("client reply skip, reset, ping", None, "ok"),
        ("client reply off, client reply skip, ping, ping, client reply on", None, "ok"),
        ("watch k, multi, publish news 1, set k 3, exec", moved, "MOVED ok ok MOVED EXECABORT"),
        ("watch k, multi, set j 2, set k 3, exec", moved, "MOVED ok ok MOVED EXECABORT"),
        ("watch k, multi, set j 2, exec", moved, "MOVED ok ok ok"),
        ("select 1, set k 1", Some((Fault::SeedDenies, 0)), "NOPERM closed"),
        ("set k 0, select 1, set k 2", Some((Fault::Skipped, 1)), "ok ERR UNAVAILABLE"),
    ] {
        let commands: Vec<Argv> = sent.split(", ").map(argv).collect();
        assert_eq!(Run::new(&commands, fault, false).replies(), expected, "{sent}");
    }
}

#[test]
fn only_a_command_or_transaction_outside_a_pipeline_may_be_sent_again() {
    for (sent, is_pipelined, is_alone) in [
        ("set k 0", true, true),
        ("set k 0, set k 1", true, false),
        ("set k 0, set k 1", false, true),
        ("multi, set k 1, exec", true, true),
        ("multi, set k 1, exec", false, true),
        ("multi, exec, multi, set k 3, exec", true, false),
        ("multi, discard, set k 2", true, false),
    ] {
        let commands: Vec<Argv> = sent.split(", ").map(argv).collect();
        let run = Run::new(&commands, None, is_pipelined);
        assert_eq!(run.answers.last().map(|answer| answer.is_alone), Some(is_alone), "{sent}");
    }
}

#[test]
fn only_a_barrier_keeps_the_writes_of_a_pipeline_from_sharing_a_request() {
    let independent = ["ping", "select 1", "select 99", "client id", "pubsub numsub news", "time"];
    let barriers = [
        "auth ann secret",
        "hello 3",
        "reset",
        "client info",
        "client setname ann",
        "config set maxmemory 0",
        "script exists 0",
        "scan 0",
        "wait 1 0",
        "watch k",
        "blpop k 1",
    ];

    for (commands, shared) in [(&independent[..], 2), (&barriers[..], 1)] {
        for between in commands {
            let pipeline = ["set k 0", between, "set k 2"].map(argv);
            assert_eq!(Run::new(&pipeline, None, true).units_max, shared, "{between}");
        }
    }
}

#[test]
fn a_failed_command_without_a_barrier_leaves_a_later_transaction_alone() {
    let commands = ["ping", "multi", "set k 2"].map(argv);
    let run = Run::new(&commands, Some((Fault::Unavailable, 0)), true);
    assert_eq!(run.replies(), "UNAVAILABLE ok ok");
    assert!(run.session.queue.is_some_and(|queue| queue.failure.is_none()));
}
