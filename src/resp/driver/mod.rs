//! Runs a connection: feeds its [`Session`], executes the session's actions, and sends the replies.
//!
//! Only this module uses the client's socket. While a request is in flight, it also sends the
//! client's messages, and notices if the client leaves. [`http`] runs the commands of an HTTP
//! request in the same way.

mod http;
mod idempotency;
mod link;
mod muted;

use std::future::poll_fn;
use std::io;
use std::mem;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::FutureExt;
use keyspace::command::Command;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_base::presence::{self, ClientLeft, Presence, UNDECIDED, Verdict};
use sagedb_base::runtime::boxed_in_place;
use sagedb_protocol::redis::{Argv, Unit, UnitResult};
use sagedb_types::clock::SystemClock;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio_util::sync::CancellationToken;

use self::link::Link;
use crate::backend::{Permit, ResultSink};
use crate::executor::read::without_state;
use crate::resp::commands::{
    Barriers, BlockSignals, Boundary, Client, DELIVERED_AFTER, Elapsed, Feeds, WritePermit,
};
use crate::resp::connection::{CommandBatch, RespSocket};
use crate::resp::errors;
use crate::resp::session::{
    Action, Answer, Check, Disconnect, Input, NodeView, Notice, PauseMode, Position, Request,
    Session, call_may_write, command_has_effect, command_may_write,
};

/// After this time, a connection lets other tasks run before it executes more commands.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// Connects the session of one connection with its socket and its node.
pub(super) struct Driver<S> {
    session: Session,
    node: NodeView,
    client: Client,
    link: Link<S>,
    /// The share of the memory budget that covers [`Session::held_bytes`].
    memory: Option<Permit>,
    barriers: Barriers,
    /// Whether a request of this batch has timed out. Its deadline then stays, so that the rest of
    /// the batch doesn't wait for an unreachable group again.
    is_late: bool,
    /// Whether the last units that have executed can write.
    may_have_written: bool,
    /// How long the last units took.
    units_took: Elapsed,
    /// How long the node's own last command took, until it has its reply.
    command_took: Option<Elapsed>,
    /// When the last request ended, or the batch began if that is later.
    now: Instant,
    /// When the connection's [`TIME_SLICE`] ends.
    yield_at: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<S> {
    pub(super) fn new(
        client: Client,
        socket: S,
        stopped: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let server = Arc::clone(&client.server);
        let session = Session::default();
        let users = &server.options.users;
        let node = NodeView {
            has_loaded_users: users.is_loaded(),
            users_version: users.version(),
            users: users.table(),
            commands: client.about.endpoint.commands(),
            is_cluster_port: client.about.endpoint.replica.is_some(),
            ..NodeView::default()
        };

        let limits = server.parser_limits(session.is_authenticated(&node));
        let socket = RespSocket::new(socket, limits, &server.options);
        let link = Link::new(&client, socket, node.users_version, stopped);

        let now = host::now();
        Self {
            session,
            node,
            client,
            link,
            memory: None,
            barriers: Barriers::default(),
            is_late: false,
            may_have_written: false,
            units_took: Elapsed::default(),
            command_took: None,
            now,
            yield_at: now,
        }
    }

    /// Serves the client until the connection ends; see
    /// [`RespServer::serve`](super::RespServer::serve).
    pub(super) async fn run(
        &mut self,
        admit: impl Future<Output = bool>,
        refuse: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let served = self.answer_and_close(admit, refuse).await;
        if self.link.socket.has_ended_orderly() {
            self.client.record_orderly_close();
        }
        served
    }

    async fn answer_and_close(
        &mut self,
        admit: impl Future<Output = bool>,
        refuse: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let last_reply = match self.answer(admit).await? {
            Disconnect::Drop => return Ok(()),
            Disconnect::Close(last_reply) => last_reply,
            Disconnect::SendAway(last_reply) => {
                refuse.await;
                last_reply
            }
        };

        self.client.close_invalidations();
        self.link.socket.replies.extend(last_reply);
        self.flush().await?;
        Box::pin(self.send_requested_file()).await?;
        self.client.leave();
        self.link.feeds = Feeds::of(&self.client);

        // If the client leaves at once, it may not have got its last pops; see `deliveries`.
        let probe = &self.client.about.endpoint.probe;
        if self.client.has_sent_pops()
            && self.link.socket.stays_connected(DELIVERED_AFTER, probe).await
        {
            self.client.record_delivered();
        }
        self.link.socket.close().await;
        Ok(())
    }

    /// Sends the file that `SYNC` has started, if there is one.
    async fn send_requested_file(&mut self) -> io::Result<()> {
        let Some((export, revoked)) = self.client.take_export() else { return Ok(()) };
        let stopping = self.client.server.options.stopping.cancelled();
        tokio::select! {
            sent = self.link.send_file(export) => sent,
            () = revoked => Err(io::ErrorKind::PermissionDenied.into()),
            () = stopping => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    /// Answers commands until the connection must end.
    async fn answer(&mut self, admit: impl Future<Output = bool>) -> io::Result<Disconnect> {
        let mut admit = Some(admit);
        let mut has_idled = false;
        loop {
            if self.link.is_killed().await {
                return Ok(Disconnect::Drop);
            }
            if self.link.close_by.is_some_and(|close_by| host::now() >= close_by) {
                return Ok(Disconnect::Close(None));
            }

            // Take the commands that have arrived, or wait for more.
            self.client.describe_users(&mut self.node);
            let limits = self.link.server.parser_limits(self.session.is_authenticated(&self.node));
            let Some(batch) = self.link.socket.next_batch(limits, self.link.user.as_deref()) else {
                // A connection that is ending reads only the rest of the current pipeline.
                let is_ending = self.link.close_by.is_some()
                    || self.session.is_refusing()
                    || self.link.socket.is_shedding();
                if is_ending && !self.link.socket.read_rest().await {
                    return Ok(Disconnect::Close(None));
                }
                if !is_ending && !note_wait(pin!(self.link.idle()), &mut has_idled).await? {
                    return Ok(Disconnect::Drop);
                }
                continue;
            };

            // Boxed, so that an idle connection stays small.
            let mut executing = boxed_in_place(|| self.execute_batch(batch, &mut admit, None));
            let mut has_waited = false;
            let disconnect = note_wait(executing.as_mut(), &mut has_waited).await?;
            drop(executing);

            // Other ready connections execute first, as in Redis's event loop. So none of them
            // starves, and replies leave in bursts, which wake their clients less often.
            // A lone client that lets its thread go idle delays no other one, and its yield
            // would only wake another thread.
            let was_idle = mem::take(&mut has_idled);
            let is_alone = self.is_served_again() && was_idle;
            if !has_waited && !is_alone {
                yield_now().await;
            }

            match disconnect {
                Some(disconnect) => return Ok(disconnect),
                None => self.flush().await?,
            }
            self.client.end_batch(self.link.socket.has_input());
        }
    }

    /// Records that this client was served. Returns whether no other one was since its last batch.
    fn is_served_again(&self) -> bool {
        let id = self.client.about.id;
        self.link.server.node.last_served.swap(id, Relaxed) == id
    }

    /// Executes commands that have arrived together. The last replies stay in the buffer. With
    /// `results`, they all go there instead.
    async fn execute_batch(
        &mut self,
        batch: CommandBatch,
        admit: &mut Option<impl Future<Output = bool>>,
        mut results: Option<ResultSink<'_>>,
    ) -> io::Result<Option<Disconnect>> {
        self.now = host::now();
        let idle_until = self.link.socket.take_idle_until();
        self.presence().record_arrival(idle_until, self.now);
        self.yield_at = self.now + TIME_SLICE;
        self.is_late = false;
        self.barriers = Barriers::default();

        let input = match batch {
            CommandBatch::Commands(commands) => {
                self.client.begin_batch(commands.last(), self.now);
                self.link.socket.replies.reserve_exact(commands.len());
                Input::Commands(commands)
            }
            CommandBatch::Skipped(command, error) => Input::Skipped(command, error),
            CommandBatch::Shed(commands, error) => Input::Shed(commands, error),
            CommandBatch::Fatal(error) => return Ok(Some(Disconnect::Close(Some(error.into())))),
        };

        if self.node.is_subscribed {
            // A client that always has commands to send gets its messages, too.
            Box::pin(self.link.send_backlog()).await?;
        }

        self.node.is_draining = self.link.close_by.is_some();
        self.client.describe_node(&mut self.node);

        // The client has sent this batch after its earlier replies, which confirms their pops.
        if let Some(silence) = self.link.socket.take_silence() {
            self.client.record_delivered();
            self.session.handle(Input::Silence(silence), &self.node);
        }
        self.session.handle(input, &self.node);

        // Execute the session's actions, and hand back each outcome, until the batch is answered.
        loop {
            self.client.describe_users(&mut self.node);
            let outcome = match self.session.poll(&self.node) {
                Some(Action::Reply(answer)) => {
                    match &mut results {
                        Some(results) => self.pass_result(answer, results).await,
                        None => self.reply(answer).await?,
                    }
                    continue;
                }
                Some(Action::Notify(notice)) => {
                    // The first login takes a connection slot, before any command with its rights.
                    if matches!(&notice, Notice::Context(context) if context.login.is_some())
                        && let Some(admit) = admit.take()
                        && !Box::pin(admit).await
                    {
                        let full = CommandError::error("max number of clients reached");
                        return Ok(Some(Disconnect::Close(Some(full.into()))));
                    }
                    Box::pin(self.notify(notice)).await?;
                    continue;
                }
                Some(Action::Execute) => self.execute().await?,
                Some(Action::Check(check)) => Box::pin(self.check(check)).await?,
                // A transaction that has written is never cut short.
                Some(Action::Run(request)) if request.follows_commit() && self.may_have_written => {
                    Box::pin(presence::detached(self.request(request))).await?
                }
                Some(Action::Run(_)) if self.presence().has_left() => {
                    Input::Done(Err(self.drop_error()), Vec::new())
                }
                Some(Action::Run(request)) => {
                    self.client.record_transaction(self.session.transaction_size());
                    Box::pin(self.request(request)).await?
                }
                Some(Action::Close(disconnect)) => return Ok(Some(disconnect)),
                None => break,
            };

            self.client.describe_users(&mut self.node);
            self.session.handle(outcome, &self.node);
            if self.presence().has_left() {
                self.session.handle(Input::ClientLeft(self.drop_error()), &self.node);
            }
        }

        self.client.record_transaction(self.session.transaction_size());
        if results.is_none() && !self.link.socket.has_input() {
            self.presence().record_answered();
        }
        self.release_memory();
        if self.node.is_tracking {
            Box::pin(self.append_invalidations()).await?;
        }
        Ok(None)
    }

    /// Sends the replies to all commands that have executed.
    async fn flush(&mut self) -> io::Result<()> {
        // An HTTP response is sent only as a whole.
        if self.client.about.endpoint.is_http {
            return Ok(());
        }

        self.client.return_unsent_if_closed();
        self.link.flush().await?;
        if !self.link.socket.is_reset() {
            self.client.record_sent();
        }
        Ok(())
    }

    fn presence(&self) -> &Arc<Presence> {
        &self.client.about.endpoint.presence
    }

    /// The error of the commands that this connection drops.
    fn drop_error(&self) -> CommandError {
        if self.link.close_by.is_some() { errors::closing() } else { errors::client_left() }
    }

    /// Counts a refused write as dropped if its client has closed, and so may never see the error.
    #[cold]
    fn record_refusal(&self, args: &Argv) {
        let presence = self.presence();
        let has_closed =
            presence.has_left() || presence.has_closed_early() || self.link.socket.is_reset();
        let is_exec = args.command().is_some_and(|command| command.name == "exec");
        if has_closed && (is_exec || command_has_effect(args)) {
            presence.record_dropped(self.client.about.endpoint.remote);
        }
    }

    /// Returns the memory that the session no longer holds to the budget.
    fn release_memory(&mut self) {
        if self.memory.is_some() {
            let received = &self.client.server.options.received;
            received.hold(&mut self.memory, None, self.session.held_bytes()).ok();
        }
    }

    /// Gives the next request its deadline, and returns the current time.
    fn begin_request(&mut self) -> Instant {
        let now = host::now();

        // An HTTP client gets no replies yet, so nothing provokes the reset that ends a pipeline.
        let endpoint = &self.client.about.endpoint;
        if endpoint.is_http && !endpoint.probe.is_open() {
            self.presence().record_reset(now);
        }

        if !self.is_late {
            self.client.deadline = Deadline::sliding_from(now, request_timeout()).soft();
        }
        now
    }

    /// Records the end of a request, and returns how long it took.
    fn end_request(&mut self, begun: Instant, error: Option<&CommandError>) -> Duration {
        self.now = host::now();
        self.presence().record_progress(self.now);

        // The same errors can also come at once. They count only if most of the time is used up.
        self.is_late |= error.is_some_and(errors::is_timeout)
            && self.client.deadline.left() < REQUEST_TIMEOUT_DEFAULT / 2;
        self.now - begun
    }

    /// Sends the session's pending commands on keys to their leaders.
    async fn execute(&mut self) -> io::Result<Input> {
        if self.client.response.is_some() && Box::pin(self.wait_for_response_memory()).await {
            // The session then checks the user's rights, and asks again.
            return Ok(Input::Executed(Vec::new()));
        }

        self.barriers = Barriers::default();
        let begun = self.begin_request();
        let execution = self.session.execution(&self.node);
        if self.presence().has_left() {
            let dropped = Some(Err(self.drop_error()));
            return Ok(Input::Executed(vec![dropped; execution.units.len()]));
        }

        let may_write = execution.units.iter().flat_map(Unit::calls).any(call_may_write);
        if !may_write && self.link.socket.is_reset() && execution.units.iter().all(is_call) {
            // The client can't get the replies, so reading would only cost others their time.
            return Ok(Input::Executed(vec![Some(Ok(Reply::Nil)); execution.units.len()]));
        }

        let Some(permit) = self.client.permit(may_write) else {
            // The session then checks the user's rights, and asks again.
            Box::pin(self.wait_until_unpaused(PauseMode::Write)).await?;
            return Ok(Input::Executed(Vec::new()));
        };
        if may_write {
            self.client.open_pipeline();
        }

        let (results, reserved) = {
            let mut executing = pin!(self.client.execute(execution).inspect(|_| drop(permit)));
            if self.link.follow_muting(&self.session)
                && let Some(executed) =
                    Box::pin(self.link.while_muted(&self.session, executing.as_mut())).await
            {
                executed
            } else {
                self.link.until_done(executing, self.node.is_subscribed).await?
            }
        };

        self.link.socket.reserved = reserved;
        self.may_have_written = may_write;

        let error = match results.first() {
            Some(Some(Err(error))) => Some(error),
            _ => None,
        };
        if error.is_none() {
            self.is_late = false;
        }
        let took = self.end_request(begun, error);
        self.units_took = Elapsed::shared_by(results.iter().flatten().count(), took);
        Ok(Input::Executed(results))
    }

    /// Sends the buffered replies, and waits for the end of a pause. No pop is recorded as sent,
    /// because the session may still hold the replies to other pops.
    async fn wait_until_unpaused(&mut self, mode: PauseMode) -> io::Result<()> {
        self.link.flush().await?;

        let signals = BlockSignals::default();
        let paused = pin!(self.client.wait_until_unpaused(mode, &signals.cancel));
        let waited = self.link.while_blocked(paused, &signals).await;

        self.presence().record_pause();

        // If the node stops during a pause, a pipeline that has written still needs its replies.
        let is_cut_off =
            waited.is_err() && !signals.client_left.is_cancelled() && self.client.has_written();
        if is_cut_off || self.link.socket.has_ended_orderly() || self.link.socket.is_reset() {
            self.presence().record_left();
            return Ok(());
        }
        waited.map(drop)
    }

    /// Gets the permit for an admitted command, and waits if a pause has begun since its admission.
    /// Returns `None` if the client leaves during the pause.
    async fn permit(&mut self, may_write: bool) -> io::Result<Option<WritePermit>> {
        loop {
            if let Some(permit) = self.client.permit(may_write) {
                return Ok(Some(permit));
            }

            self.wait_until_unpaused(PauseMode::Write).await?;
            if presence::any_has_left() {
                return Ok(None);
            }
            if self.presence().has_left() {
                // The rest of a transaction waits without its client.
                self.client.wait_until_unpaused(PauseMode::Write, &CancellationToken::new()).await;
            }
            self.begin_request();
        }
    }

    /// Does the work that the admission of a command waits for.
    async fn check(&mut self, check: Check) -> io::Result<Input> {
        let begun = self.begin_request();
        let client = &self.client;
        let outcome = match check {
            Check::LoadUsers => client.load_users().await.map(|()| None),
            Check::Pause(mode) => {
                self.flush().await?;
                self.wait_until_unpaused(mode).await?;
                Ok(None)
            }
            Check::Redirect { slot, was_redirected } => {
                client.redirect(slot, was_redirected).await.map(|()| None)
            }
            Check::Reserve(bytes) => client
                .server
                .options
                .received
                .hold(&mut self.memory, client.user(), bytes)
                .map(|()| None)
                .map_err(Into::into),
            Check::Script(command, args) => client.script_call(command, &args).await.map(Some),
            Check::Compile(text) => {
                // An invalid script gets its error at `EXEC`.
                client.compile(&text).await.ok();
                Ok(None)
            }
        };

        self.client.describe_pause(&mut self.node);
        if let Err(error) = &outcome {
            self.end_request(begun, Some(error));
        }
        Ok(Input::Checked(outcome))
    }

    /// Executes a request that runs on its own, after all earlier commands.
    async fn request(&mut self, request: Request) -> io::Result<Input> {
        // Some commands never await. A thousand of them must not starve other tasks.
        consume_budget().await;
        if self.client.response.is_some() {
            Box::pin(self.wait_for_response_memory()).await;
        }
        if self.link.follow_muting(&self.session) {
            Box::pin(self.link.classify_close(&self.session)).await;
        }

        // Commands such as `UNSUBSCRIBE` reply only after all earlier messages; see `Boundary`.
        let boundary = match &request {
            Request::Command(command, args, Position::Alone) => {
                Boundary::of(command.name).map(|boundary| (boundary, args))
            }
            _ => None,
        };
        // No message of a new subscription may precede its confirmation.
        let sends_messages = self.node.is_subscribed && boundary.is_none();
        if let Some((boundary, args)) = boundary {
            let begun = self.begin_request();
            if let Err(error) =
                self.client.catch_up(boundary, &args[1..], &mut self.barriers).await?
            {
                self.command_took =
                    Some(Elapsed::shared_by(1, self.end_request(begun, Some(&error))));
                return Ok(Input::Done(Err(error), Vec::new()));
            }
            self.link.send_backlog().await?;
        } else {
            // The command may publish or change keys.
            self.barriers = Barriers::default();
        }

        let mut begun = self.begin_request();
        let result = match request {
            Request::Function(call) => Ok(without_state(&call, SystemClock::now_us())),
            Request::Stamps(keys) => {
                self.link.until_done(pin!(self.client.stamps(keys)), sends_messages).await?
            }
            Request::Command(command, args, position) => {
                self.run_command(command, &args, position, sends_messages).await?
            }
            Request::Blocking(call, timeout) => {
                // Earlier replies must not wait while the command is blocked.
                self.flush().await?;
                self.release_memory();
                let Some(permit) = self.permit(call_may_write(&call)).await? else {
                    return Ok(Input::Done(Err(self.drop_error()), Vec::new()));
                };

                let signals = BlockSignals::default();
                let blocked = pin!(self.client.block(call, timeout, permit, &signals));
                let result = self.link.while_blocked(blocked, &signals).await?;

                // Time spent blocked doesn't count for the slow log.
                begun = host::now();
                self.is_late = false;
                result
            }
        };

        self.client.describe_pause(&mut self.node);
        let took = self.end_request(begun, result.as_ref().err());
        self.command_took = Some(Elapsed::shared_by(1, took));
        Ok(Input::Done(result, mem::take(&mut self.client.changes)))
    }

    /// Executes a command about the connection, its node, or all keys.
    async fn run_command(
        &mut self,
        command: &Command,
        args: &Argv,
        position: Position,
        sends_messages: bool,
    ) -> io::Result<UnitResult> {
        // A command such as `CLIENT KILL` takes effect here, so no request to a leader checks it.
        if command_has_effect(args) {
            match presence::check(self.client.deadline).await {
                Ok(Verdict::Exempt | Verdict::Present) => {}
                Ok(Verdict::Undecided) => return Ok(Err(Error::unavailable(UNDECIDED).into())),
                Err(ClientLeft) => return Ok(Err(self.drop_error())),
            }
        }

        // As in Redis, a pause doesn't hold the rest of the transaction that has begun it.
        let is_exempt = position != Position::Alone && self.client.has_begun_pause;
        let may_write = command_may_write(args) && !is_exempt;
        let Some(permit) = self.permit(may_write).await? else {
            return Ok(Err(self.drop_error()));
        };

        if may_write {
            // The user's rights may have changed during a pause.
            if let Err(denied) = self.client.authorize_again(args) {
                return Ok(Err(denied));
            }
            self.client.open_pipeline();
        }

        let result = {
            let mut running =
                pin!(self.client.run(command, args, position).inspect(|_| drop(permit)));
            if self.link.follow_muting(&self.session)
                && let Some(result) = self.link.while_muted(&self.session, running.as_mut()).await
            {
                result
            } else {
                self.link.with_messages(running, sends_messages).await?
            }
        };

        // The command may have changed what the client listens to.
        self.link.feeds.follow(&self.client);
        self.client.describe_node(&mut self.node);
        Ok(result)
    }

    async fn notify(&mut self, notice: Notice) -> io::Result<()> {
        consume_budget().await;
        if let Notice::Context(context) = &notice {
            if context.protocol != self.link.protocol {
                // The earlier replies have the earlier version of the protocol.
                self.link.flush().await?;
            }
            self.link.protocol = context.protocol;
            self.link.log_in(context.login.clone());
        }
        self.client.record_notice(notice);
        Ok(())
    }

    /// Buffers a reply, unless the client has switched it off.
    async fn reply(&mut self, answer: Answer) -> io::Result<()> {
        self.record(&answer);
        let Answer { result, is_muted, is_alone, .. } = answer;

        // `-LOADING` makes a client resend its whole pipeline. So only a command that was sent
        // alone gets that error, and only if no other command follows; see `session::pipelining`.
        let loading = match &result {
            Err(error) if is_alone => errors::as_loading(error),
            _ => None,
        };
        let mut reply = result.unwrap_or_else(Reply::from);
        if let Some(loading) = loading
            && self.link.socket.has_paused().await
        {
            reply = loading;
        }

        self.yield_if_due().await;
        if is_muted {
            return Ok(());
        }

        // The next request goes out only when the client has taken the large replies of the last
        // one, which bounds their memory.
        let must_flush = self.link.socket.push(reply);
        if must_flush { self.link.flush().await } else { Ok(()) }
    }

    /// Counts and logs a command that has its result.
    #[inline]
    fn record(&mut self, Answer { args, result, was_executed, .. }: &Answer) {
        if matches!(result, Err(CommandError::Unavailable(_))) {
            self.record_refusal(args);
        }

        let took = self.command_took.take().unwrap_or(self.units_took);
        let took = if *was_executed { took } else { Elapsed::default() };
        self.client.record(args, took, result);
    }

    /// A pipeline of CPU-heavy commands, such as `HSCAN`, must not starve other tasks.
    async fn yield_if_due(&mut self) {
        if self.now > self.yield_at {
            yield_now().await;
            self.yield_at = host::now() + TIME_SLICE;
        }
    }

    /// Appends pending invalidations to the replies of a batch. They include those of the batch's
    /// own writes, which gives the client read-your-writes consistency.
    async fn append_invalidations(&mut self) -> io::Result<()> {
        self.begin_request();
        self.client.sync_tracking().await;
        let pushes = self.link.feeds.take_invalidations(self.link.protocol);
        self.link.buffer_messages(pushes)
    }
}

/// Runs `work`, and sets `has_waited` if it lets other tasks run.
fn note_wait<F: Future>(
    mut work: Pin<&mut F>,
    has_waited: &mut bool,
) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        let polled = work.as_mut().poll(cx);
        *has_waited |= polled.is_pending();
        polled
    })
}

fn is_call(unit: &Unit) -> bool {
    matches!(unit, Unit::Call(_))
}
