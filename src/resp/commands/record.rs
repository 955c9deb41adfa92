//! Counts commands, and logs slow and refused ones, as `api::routes` does for HTTP requests.

use std::borrow::Cow;
use std::time::Duration;

use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_base::logs::{Limit, REQUESTS, SlowLines};
use sagedb_protocol::redis::{Argv, UnitResult};
use sagedb_types::code::Code;
use sagedb_types::host;
use tracing::field::display;

use crate::metrics::OperationLabel;
use crate::resp::activity::CommandSender;
use crate::resp::commands::Client;
use crate::resp::commands::clients::ClientInfo;
use crate::resp::errors;

/// At most five refused commands are logged in this window.
const REFUSALS_WINDOW: Duration = Duration::from_secs(1);
/// The most bytes of a key that the log repeats.
const KEY_BYTES_MAX: usize = 512;

/// The time of a command.
#[derive(Clone, Copy, Default)]
pub(in crate::resp) struct Elapsed {
    /// How long its client has waited.
    latency: Duration,
    /// The command's share of the latency, for `SLOWLOG`. Otherwise one long pipeline would fill
    /// the log.
    share: Duration,
}

impl Elapsed {
    /// For each of some commands that were executed together.
    pub(in crate::resp) fn shared_by(commands: usize, latency: Duration) -> Self {
        Self { latency, share: latency / commands.max(1).try_into().unwrap_or(u32::MAX) }
    }
}

impl Client {
    /// Records the reply to a command.
    pub(in crate::resp) fn record(&self, args: &Argv, elapsed: Elapsed, result: &UnitResult) {
        static SLOW: SlowLines = SlowLines::unused();
        static REFUSED: Mutex<Limit> = Mutex::new(Limit::new(REFUSALS_WINDOW));

        let took = elapsed.latency;
        let command = args.command();
        let name = command.map_or("unknown", |command| command.name);
        let operation = OperationLabel::Redis(name);
        let code = errors::code(result);
        let error = match result {
            Ok(Reply::Error(text)) => Some(Cow::from(text)),
            Ok(_) => None,
            Err(error) => Some(error.clone().into_text().into()),
        };
        let status = code.map_or(200, Code::status);

        let counters = &self.server.options.counters;
        if let Some(code) = code {
            counters.failed(code.as_str());
        }

        let user = self.user().map(|user| &*user.name);
        let from = display(self.remote_ip());
        let activity = &self.server.activity;
        activity.count(name, took, status, error.as_deref());
        if command.is_some() && self.context.login.is_some() {
            let ClientInfo { endpoint, name, .. } = &self.about;
            activity.log_if_slow(
                args,
                elapsed.share,
                &CommandSender { address: endpoint.remote, name, user: user.unwrap_or_default() },
            );
        }

        // Any argument may be secret, such as the key `session:TOKEN`. Only the debug log shows the
        // first key.
        let key = || {
            let key = command.and_then(|command| command.keys_of(args).next())?;
            Some(display(key[..key.len().min(KEY_BYTES_MAX)].escape_ascii()))
        };
        tracing::debug!(target: REQUESTS, %operation, key = key(), user, from, status, ?took, "request");
        if let Some(left_out) = SLOW.admit(took) {
            tracing::warn!(target: REQUESTS, %operation, user, from, status, ?took, left_out, "slow request");
        }

        if let Some(error) = error
            && matches!(code, Some(Code::Unauthorized | Code::Forbidden))
            && let Some(left_out) = REFUSED.lock().admit(host::now())
        {
            tracing::warn!(%operation, user, from, %error, left_out, "refused a request");
        }
    }
}
