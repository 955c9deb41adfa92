//! Redis pipelines, transactions and scripts, on one key space.
//!
//! A *unit* is what executes atomically: one command, one script, or `MULTI` … `EXEC`. A *pipeline*
//! is a sequence of units. A unit can go wrong in two ways:
//!
//! - An *error*, such as `WRONGTYPE`, is an ordinary reply. The pipeline goes on, as in Redis.
//! - An *abort* means that the unit can't complete here and now, for example because a key is
//!   locked. The unit is rolled back, and the pipeline stops.
//!
//! For example, `b` is locked in the pipeline `SET a 1`, `SET b 2`, `SET c 3`. Only the first unit
//! takes effect. The coordinator gets one reply, and sends the other two units again.

pub(super) mod redelivery;

use std::borrow::Borrow;
use std::cell::Cell;
use std::time::Instant;

use keyspace::collections::Stream;
use keyspace::command::{Access, Command, Run};
use keyspace::redis::error::{Abort, CommandError, Wait};
use keyspace::redis::glob::Pattern;
use keyspace::redis::reply::Reply;
use keyspace::redis::shared::SHARED_BYTES_MIN;
use keyspace::tree::PREFETCHED_MAX;
use keyspace::{Effect, Keyspace};
use sagedb_base::knobs;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::redis::{Exec, Invocation, Receipt, RedisClient, Unit};
use sagedb_scripts::ScriptContext;
use sagedb_types::error::Error;

use crate::executor::{Inputs, lookups};

/// Executes the units of one client.
pub(super) struct UnitRunner<'a> {
    client: &'a RedisClient,
    inputs: &'a Inputs,
    /// The lists for which the group keeps a copy of each pop, until its delivery is confirmed.
    redelivered: &'a [Pattern],
    /// Whether the current unit has added data although writes are paced. It is rolled back only at
    /// its end, so that it can [reserve](crate::executor::order) the keys that it has not declared.
    must_wait: Cell<bool>,
}

impl<'a> UnitRunner<'a> {
    pub(super) fn new(
        client: &'a RedisClient,
        inputs: &'a Inputs,
        redelivered: &'a [Pattern],
    ) -> Self {
        Self { client, inputs, redelivered, must_wait: Cell::new(false) }
    }

    /// Continues a pipeline that has these `replies` so far. Stops when a unit aborts, when the
    /// replies get too long, or after an effect for which `pauses` is true. The coordinator sends
    /// the remaining units again. `admit` can abort each unit after its execution.
    ///
    /// # Errors
    /// If the first unit aborts.
    pub(super) fn pipeline(
        &self,
        db: &mut Keyspace<'_>,
        units: &[impl Borrow<Unit>],
        access: Access,
        mut replies: Vec<Reply>,
        pauses: impl Fn(&Effect) -> bool,
        mut admit: impl FnMut(&Keyspace<'_>, &Unit) -> Result<(), Abort>,
    ) -> Result<Vec<Reply>, Abort> {
        let only_reads = access == Access::Read;
        // The group must be able to remember the replies to writes.
        let bytes_max = if only_reads {
            knobs::READ_REPLY_BYTES.get()
        } else {
            knobs::SESSION_ANSWER_BYTES_MAX.get()
        };

        let units = &units[replies.len()..];
        replies.reserve_exact(units.len());
        let mut bytes = replies.iter().map(Reply::held_bytes).sum();
        let mut script_began = None;
        for (at, unit) in units.iter().enumerate() {
            // A script that times out costs much more than one that completes, and its rollback
            // replays all earlier effects. So it starts only with twice the time of the last one.
            if let Some(deadline) = db.budget.deadline()
                && unit.borrow().calls().iter().any(is_script)
            {
                let now = Instant::now();
                if script_began.replace(now).is_some_and(|last| now + 2 * (now - last) > deadline) {
                    break;
                }
            }

            // One lookup has no other to overlap with.
            let has_several = at + 1 < units.len() || unit.borrow().calls().len() > 1;
            if at % PREFETCHED_MAX == 0 && has_several {
                let calls =
                    units[at..].iter().take(PREFETCHED_MAX).flat_map(|unit| unit.borrow().calls());
                db.prefetch(calls.filter_map(Invocation::first_key));
            }

            let first_effect = db.writes().effects().len();
            let savepoint = db.savepoint();
            db.budget.set_reserved(bytes);
            let mut reply = self.unit(db, unit.borrow());
            if self.must_wait.get() {
                reply = Err(Abort::Wait(Wait::Memory));
            } else if reply.is_ok()
                && let Err(abort) = admit(db, unit.borrow())
            {
                reply = Err(abort);
            }
            let held = reply.as_ref().map_or(0, Reply::held_bytes);
            if let Ok(reply) = &mut reply
                && held >= SHARED_BYTES_MIN
            {
                reply.share();
            }
            bytes += held;

            // The first unit always gets its result, so that the pipeline makes progress. A later
            // unit is rolled back if it aborts, or if the group couldn't remember its reply.
            match reply {
                Err(abort) if replies.is_empty() => return Err(abort),
                Ok(reply) if replies.is_empty() || only_reads || bytes <= bytes_max => {
                    replies.push(reply);
                }
                Ok(_) | Err(_) => {
                    db.roll_back(savepoint);
                    break;
                }
            }
            let is_split = planted::bug(Bug::SplitPipeline)
                && bytes > knobs::SMALL_ANSWER_BYTES_MAX.get()
                && db.writes().effects().is_empty();
            if bytes > bytes_max || is_split {
                break;
            }

            // Each unit executes at a microsecond of its own.
            db.context.now_us += 1;

            // After a pause, a receipt would find the write set empty.
            if db.writes().effects()[first_effect..].iter().any(&pauses)
                && !units.get(at + 1).is_some_and(|next| matches!(next.borrow(), Unit::Receipt))
            {
                break;
            }
        }

        Ok(replies)
    }

    /// Executes one unit. The error of a command becomes its reply; only an abort is an `Err`.
    pub(super) fn unit(&self, db: &mut Keyspace<'_>, unit: &Unit) -> Result<Reply, Abort> {
        let reply = match unit {
            Unit::Call(call) => return self.call(db, call, self.inputs),
            Unit::Pop(call) => {
                let first_effect = db.writes().effects().len();
                let reply = self.call(db, call, self.inputs)?;
                // The pop must not commit without its copy.
                return Ok(redelivery::keep(db, self.redelivered, first_effect, reply)?);
            }
            Unit::Confirm(kept) => redelivery::confirm(db, kept),
            Unit::Return(kept) => return Ok(redelivery::give_back(db, kept)?),
            Unit::Extend(kept) => redelivery::check_owned(db, kept),
            Unit::Receipt => Ok(Receipt::reply(db.writes().effects())),
            Unit::Exec(exec) => self.exec(db, exec),
            Unit::Stamp(key) => db.stamp(key).map(Reply::Bulk),
            Unit::LastId(key) => db.get::<Stream>(key).map(|stream| {
                Reply::bulk(stream.map(Stream::last_id).unwrap_or_default().to_string())
            }),
        };

        reply.or_else(CommandError::into_reply)
    }

    /// Executes the commands between `MULTI` and `EXEC`, unless a watched key has changed.
    fn exec(&self, db: &mut Keyspace<'_>, exec: &Exec) -> Result<Reply, CommandError> {
        if let Some(space) = self.inputs.full
            && exec.calls.iter().any(Invocation::grows)
        {
            return Err(Error::NoCapacity(space).into());
        }

        for (key, watched) in &exec.watched {
            if db.has_changed(key, watched)? && !planted::bug(Bug::IgnoreWatch) {
                return Ok(Reply::NilArray);
            }
        }

        let mut replies = Vec::with_capacity(exec.calls.len());
        let mut bytes = db.budget.reserved();
        for call in &exec.calls {
            let reply = self.call(db, call, self.inputs)?;
            // Temporary buffers are free again, and a script's reply was not counted yet.
            db.budget.set_reserved(bytes);
            db.budget.reserve(reply.held_bytes())?;
            bytes = db.budget.reserved();
            replies.push(reply);
        }
        Ok(Reply::Array(replies))
    }

    /// Executes one command or script.
    #[inline]
    fn call(
        &self,
        db: &mut Keyspace<'_>,
        call: &Invocation,
        inputs: &Inputs,
    ) -> Result<Reply, Abort> {
        db.predecessors.0.clone_from(&call.after.0);
        match call.command() {
            Ok(Command { run: Run::Script, .. }) => self.script(db, call),
            Ok(command) => self.function(db, command, call, inputs),
            Err(error) => error.into_reply(),
        }
    }

    /// Runs a script in the sandbox. Each `redis.call` executes a command on `db`.
    fn script(&self, db: &mut Keyspace<'_>, call: &Invocation) -> Result<Reply, Abort> {
        let script = match sagedb_scripts::find(call) {
            Ok(script) => script,
            Err(error) => return error.into_reply(),
        };

        // The compiler can't be interrupted, so the request must run again on another thread.
        if self.inputs.limit.is_inline() && !script.is_compiled() {
            return Err(Abort::Timeout);
        }

        let environment = ScriptContext {
            user: self.client.user.as_ref(),
            seed: db.random(usize::MAX) as u64,
            deadline: db.budget.deadline(),
            memory_max: sagedb_scripts::MEMORY_MAX,
        };

        let reserved = db.budget.reserved();
        sagedb_scripts::run(&script, call, &environment, &mut |command, call, allows_oom| {
            // The interpreter limits the memory of the replies that the script keeps.
            db.budget.set_reserved(reserved);
            let full = if allows_oom { None } else { self.inputs.full };
            self.function(db, command, &call, &Inputs { full, ..*self.inputs })
        })
    }

    /// Executes a command that is a function on the key space.
    #[inline]
    fn function(
        &self,
        db: &mut Keyspace<'_>,
        command: &Command,
        call: &Invocation,
        inputs: &Inputs,
    ) -> Result<Reply, Abort> {
        match (command.run, inputs.full) {
            (Run::Function(_), Some(space)) if call.grows() => {
                db.fail(Error::NoCapacity(space).into())
            }
            (Run::Function(function), _) => {
                if inputs.is_paced && call.grows() {
                    self.must_wait.set(true);
                }

                let unallocated = db.writes().unallocated_bytes();
                let reply = db.call(function, call.cursor())?;

                if command.access == Access::Grow {
                    inputs.headroom.admit(unallocated, db.writes().unallocated_bytes())?;
                }
                if command.access == Access::Read {
                    lookups::add(db.lookups());
                }
                Ok(reply)
            }
            (Run::Script | Run::Session, _) => {
                CommandError::error(format!("'{}' can't be used here", command.name)).into_reply()
            }
        }
    }
}

fn is_script(call: &Invocation) -> bool {
    matches!(call.args.command(), Some(Command { run: Run::Script, .. }))
}
