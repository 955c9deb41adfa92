//! `CLIENT TRACKING` and its relatives. [`tracking`](crate::resp::pubsub) has the table of keys.
//!
//! With tracking on, a client caches values in its own memory, and the server sends it an
//! *invalidation* when such a key changes. The options say which keys are tracked:
//!
//! - By default, those that the client reads.
//! - With `OPTIN`, only those of the command after `CLIENT CACHING`; with `OPTOUT`, all others.
//! - With `BCAST`, all keys with certain prefixes, whether the client reads them or not.
//!
//! With `NOLOOP`, the connection's own writes invalidate nothing.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::command::{Access, Run};
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_protocol::redis::{Argv, Unit};
use sagedb_types::timeouts::slow_disks::request_timeout;

use crate::resp::call::{LocalCall, map};
use crate::resp::commands::Client;
use crate::resp::pubsub::{OwnWrites, RelaySource, TrackedWrite, Tracker};

/// The most memory of a client's prefixes, in bytes.
const PREFIXES_BYTES_MAX: usize = 256 * 1024;
const FLAGS: [&str; 4] = ["bcast", "optin", "optout", "noloop"];

/// A client's tracking options.
#[derive(Default)]
pub(super) struct Caching {
    /// Some of [`FLAGS`].
    flags: Vec<&'static str>,
    prefixes: Vec<Bytes>,
    /// The client that gets the invalidations.
    pub(super) redirect: Option<u64>,
    /// Whether the last command was `CLIENT CACHING`.
    is_exception: bool,
    /// Whether the current batch of commands may have changed keys.
    has_written: bool,
}

impl Caching {
    fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    /// Parses the options of `CLIENT TRACKING`.
    fn parse(call: &LocalCall<'_>) -> Result<Self, CommandError> {
        let mut caching = Self::default();
        let mut args = call.options(3);
        while !args.is_empty() {
            if let Some(flag) = FLAGS.into_iter().find(|flag| args.option(flag)) {
                if !caching.has(flag) {
                    caching.flags.push(flag);
                }
            } else if args.option("prefix") {
                caching.prefixes.push(Bytes::copy_from_slice(args.bytes()?));
            } else if args.option("redirect") {
                let target = args.integer()?.cast_unsigned();
                if caching.redirect.is_some() {
                    let text = "A client can only redirect to a single other client";
                    return Err(CommandError::error(text));
                }
                caching.redirect = Some(target);
            } else {
                return Err(CommandError::syntax());
            }
        }
        Ok(caching)
    }

    /// Checks new options, which add to the `old` ones.
    fn check(&self, old: Option<&Self>) -> Result<(), CommandError> {
        let is_switched = |flag| old.is_some_and(|old| old.has(flag) != self.has(flag));
        let opts_in = self.has("optin");
        let opts_out = self.has("optout");
        let switch = "before disabling tracking for this client, and then re-enabling it with a different mode.";
        let prefixes = self.prefixes.iter().chain(old.iter().flat_map(|old| &old.prefixes));
        let bytes: usize = prefixes.clone().map(|prefix| size_of::<Bytes>() + prefix.len()).sum();

        let refusal = if !self.has("bcast") && !self.prefixes.is_empty() {
            "PREFIX option requires BCAST mode to be enabled".into()
        } else if is_switched("bcast") {
            format!("You can't switch BCAST mode on/off {switch}")
        } else if self.has("bcast") && (opts_in || opts_out) {
            "OPTIN and OPTOUT are not compatible with BCAST".into()
        } else if opts_in && opts_out {
            "You can't use both OPTIN and OPTOUT".into()
        } else if is_switched("optin") && is_switched("optout") {
            format!("You can't switch OPTIN/OPTOUT mode {switch}")
        } else if bytes > PREFIXES_BYTES_MAX {
            format!("the prefixes of a client can have at most {PREFIXES_BYTES_MAX} bytes")
        } else {
            return check_overlaps(prefixes, self.prefixes.len());
        };
        Err(CommandError::error(refusal))
    }
}

/// Fails if a prefix begins with another. The first `new` ones are those of this command.
fn check_overlaps<'a>(
    prefixes: impl Iterator<Item = &'a Bytes>,
    new: usize,
) -> Result<(), CommandError> {
    // If any prefixes overlap, then two neighbours in sorted order do.
    let mut sorted: Vec<(usize, &Bytes)> = prefixes.enumerate().collect();
    sorted.sort_by_key(|(_, prefix)| *prefix);
    let Some(pair) = sorted.windows(2).find(|pair| pair[1].1.starts_with(pair[0].1)) else {
        return Ok(());
    };

    // The error names the two prefixes in their original order.
    let (_, first) = pair[0].min(pair[1]);
    let (number, second) = pair[0].max(pair[1]);
    let kind = if number < new { "another provided" } else { "an existing" };
    let first = LocalCall::show(first);
    let second = LocalCall::show(second);
    Err(CommandError::error(format!(
        "Prefix '{first}' overlaps with {kind} prefix '{second}'. Prefixes for a single client must not overlap."
    )))
}

impl Client {
    /// `CLIENT TRACKING ON | OFF [option...]`
    pub(super) async fn set_tracking(
        &mut self,
        call: &LocalCall<'_>,
    ) -> Result<Reply, CommandError> {
        let mut new = Caching::parse(call)?;
        if call.is(2, "off") {
            self.stop_tracking();
            return Ok(Reply::OK);
        }
        if !call.is(2, "on") {
            return Err(CommandError::syntax());
        }

        let redirect = match new.redirect {
            Some(id) => Some((id, self.redirect_target(id).await?.invalidations)),
            None => None,
        };
        new.check(self.caching.as_deref())?;

        // `BCAST` without a prefix covers all keys. Otherwise, new prefixes add to the old ones.
        if new.has("bcast") && new.prefixes.is_empty() {
            new.prefixes.push(Bytes::new());
        } else {
            if let Some(old) = self.caching.take() {
                new.prefixes.extend(old.prefixes);
            }
            new.prefixes.sort();
        }

        let server = Arc::clone(&self.server);
        let tracker = Tracker {
            user: self.shared_user(),
            prefixes: new.prefixes.clone(),
            own: Arc::clone(&self.about.invalidations),
            redirect,
            own_writes: new.has("noloop").then(OwnWrites::default),
        };
        server.broker.tracking.set(self.about.id, Some(tracker));
        self.caching = Some(Box::new(new));

        // The client may cache keys only once this port follows their changes.
        let followed = server.broker.follow(&server.kv, RelaySource::Keys, self.deadline).await;
        if let Err(error) = followed {
            self.stop_tracking();
            return Err(error);
        }
        Ok(Reply::OK)
    }

    /// `CLIENT CACHING YES | NO`
    pub(super) fn set_caching(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let Some(caching) = &mut self.caching else {
            let text = "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled";
            return Err(CommandError::error(text));
        };

        let (choice, mode) = if call.is(2, "YES") {
            ("YES", "optin")
        } else if call.is(2, "NO") {
            ("NO", "optout")
        } else {
            return Err(CommandError::syntax());
        };
        if !caching.has(mode) {
            let mode = mode.to_uppercase();
            return Err(CommandError::error(format!(
                "CLIENT CACHING {choice} is only valid when tracking is enabled in {mode} mode."
            )));
        }

        caching.is_exception = true;
        Ok(Reply::OK)
    }

    /// `CLIENT GETREDIR`
    pub(super) fn redirection(&self) -> Reply {
        match &self.caching {
            Some(caching) => Reply::count(caching.redirect.unwrap_or(0)),
            None => Reply::Integer(-1),
        }
    }

    /// `CLIENT TRACKINGINFO`
    pub(super) fn tracking_info(&self) -> Reply {
        let mut flags = vec!["off"];
        let mut prefixes = Vec::new();
        if let Some(caching) = &self.caching {
            let exception = if caching.has("optin") { "caching-yes" } else { "caching-no" };
            let is_broken = caching.redirect.is_some_and(|id| self.visible_client(id).is_none());
            flags = [&["on"], &caching.flags[..]].concat();
            if caching.is_exception {
                flags.push(exception);
            }
            if is_broken {
                flags.push("broken_redirect");
            }
            prefixes.extend(caching.prefixes.iter().cloned().map(Reply::Bulk));
        }

        let flags = Reply::Set(flags.into_iter().map(Reply::bulk).collect());
        map([
            ("flags", flags),
            ("redirect", self.redirection()),
            ("prefixes", Reply::Array(prefixes)),
        ])
    }

    /// Tracks the keys that a command is about to read. It must be called for each command.
    pub(super) fn track(&mut self, args: &Argv, unit: Option<&Unit>, is_in_transaction: bool) {
        let Some(caching) = &mut self.caching else { return };
        let call = LocalCall { args };
        if call.is(0, "client") {
            return;
        }

        // Commands without a unit, such as `FLUSHDB` and `BLPOP`, can write too.
        let command = args.command();
        caching.has_written |=
            !is_in_transaction && command.is_some_and(|command| command.access > Access::Read);

        // `CLIENT CACHING` counts for a whole transaction.
        let is_exception = caching.is_exception;
        caching.is_exception &= is_in_transaction;

        let Some(unit) = unit else { return };
        caching.has_written |= unit.access() > Access::Read;

        // `OPTIN` tracks only the command after `CLIENT CACHING`, and `OPTOUT` all others. `BCAST`
        // goes by prefixes, not by reads.
        let is_tracked = if caching.has("optin") { is_exception } else { !is_exception };
        if caching.has("bcast") || !is_tracked {
            return;
        }

        let reads = unit.calls().iter().filter_map(|call| {
            let command = call.command().ok()?;
            let reads = command.access == Access::Read || matches!(command.run, Run::Script);
            if reads { Some(command.keys_of(&call.args)) } else { None }
        });
        self.server.broker.tracking.track(self.about.id, reads.flatten());
    }

    /// For `NOLOOP`: the guard under which units must execute if they can write.
    pub(super) fn track_write(&self, units: &[Unit]) -> Option<Box<TrackedWrite<'_>>> {
        let caching = self.caching.as_ref()?;
        if !caching.has("noloop") || units.iter().all(|unit| unit.access() == Access::Read) {
            return None;
        }
        self.server.broker.tracking.begin_write(self.about.id)
    }

    /// Waits for the invalidations of the writes that the client has sent since the last call.
    pub(in crate::resp) async fn sync_tracking(&mut self) {
        let Some(caching) = &mut self.caching else { return };
        if caching.has_written {
            caching.has_written = false;
            // Flushing the client's cache is better than waiting for a busy group.
            let deadline = self.deadline.at_most(request_timeout());
            self.server.broker.sync_tracking(&self.server.kv, deadline).await;
            self.server.broker.tracking.forget_writes(self.about.id);
        }
    }

    pub(in crate::resp) fn is_tracking(&self) -> bool {
        self.caching.is_some()
    }

    pub(super) fn stop_tracking(&mut self) {
        if self.caching.take().is_some() {
            self.server.broker.tracking.set(self.about.id, None);
        }
    }
}
