//! Decides whether a client may be told to resend a command that was not executed.
//!
//! On `-LOADING`, redis-py and go-redis resend their whole pipeline, including the commands that
//! have taken effect. So only a command, or one `MULTI` … `EXEC`, that the client has sent on its
//! own may get this error. The protocol doesn't mark pipelines, so the rules are:
//!
//! 1. A *burst* is everything that arrives until the server has answered all of it, outside a
//!    transaction. The commands of a burst are a pipeline.
//! 2. A pipeline that needs several packets can arrive as several bursts. So two bursts count as
//!    one pipeline if they don't fit into one packet, and less than [`PAUSE`] is between them. A
//!    burst that is one transaction is always complete.
//! 3. For the same reason, the server waits for a [`PAUSE`] before it replies with `-LOADING`.

use std::time::Duration;

use bytes::Bytes;

/// A client that has sent nothing for this long is not in the middle of a pipeline.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);
/// Neither clients nor networks split a pipeline of fewer bytes.
const PACKET_BYTES: usize = 1200;
/// The bytes around an argument, about: `$3\r\n` and `\r\n`.
const FRAMING_BYTES: usize = 8;

/// Tracks a client's recent bursts.
#[derive(Debug, Default)]
pub(crate) struct Pipelining {
    current: Burst,
    /// The burst before, unless there was a pause after it.
    previous: Burst,
    is_in_transaction: bool,
    /// Whether the next command begins a burst.
    has_ended: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Burst {
    /// A transaction counts as one command without bytes.
    commands: usize,
    bytes: usize,
}

impl Pipelining {
    /// Records a command. A skipped one has no arguments.
    pub(crate) fn record(&mut self, arguments: &[Bytes]) {
        if std::mem::take(&mut self.has_ended) {
            self.previous = std::mem::take(&mut self.current);
        }
        let is = |name: &[u8]| arguments.first().is_some_and(|it| it.eq_ignore_ascii_case(name));
        if self.is_in_transaction {
            self.is_in_transaction = !(is(b"exec") || is(b"discard") || is(b"reset"));
            return;
        }
        self.is_in_transaction = is(b"multi") && arguments.len() == 1;
        let bytes = match arguments {
            _ if self.is_in_transaction => 0,
            [] => PACKET_BYTES,
            _ => arguments.iter().map(|it| it.len() + FRAMING_BYTES).sum(),
        };
        self.current.commands = self.current.commands.saturating_add(1);
        self.current.bytes = self.current.bytes.saturating_add(bytes);
    }

    /// Records that all commands were answered, and that no other had begun to arrive by then. The
    /// next bytes came after this `silence`.
    pub(crate) fn end_burst(&mut self, silence: Duration) {
        self.has_ended = !self.is_in_transaction;
        if self.has_ended && silence >= PAUSE {
            self.current = Burst::default();
        }
    }

    /// Whether the last command or transaction was sent on its own, outside a pipeline.
    pub(crate) fn is_alone(&self) -> bool {
        let previous = self.previous.bytes;
        let current = self.current.bytes;
        let may_be_split =
            previous > 0 && current > 0 && previous.saturating_add(current) > PACKET_BYTES;
        self.current.commands == 1 && !may_be_split
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_outside_a_pipeline_is_alone() {
        // `|` ends a burst, and `...` is a pause. `large` fills a packet.
        for (sent, is_alone) in [
            ("incr", true),
            ("large", true),
            ("incr incr", false),
            ("incr | incr", true),
            ("incr incr | incr", true),
            ("large | incr", false),
            ("incr | large", false),
            ("large ... large", true),
            ("large | incr | incr", true),
            ("multi incr large exec", true),
            ("multi | incr ... incr | exec", true),
            ("large | multi large exec", true),
            ("multi large exec | large", true),
            ("incr multi | incr | exec", false),
            ("multi incr exec multi incr exec", false),
            ("multi discard incr", false),
        ] {
            let mut pipelining = Pipelining::default();
            for event in sent.split(' ') {
                match event {
                    "|" => pipelining.end_burst(Duration::ZERO),
                    "..." => pipelining.end_burst(PAUSE),
                    "large" => pipelining.record(&["rpush".into(), vec![0; PACKET_BYTES].into()]),
                    name => pipelining.record(&[name.into()]),
                }
            }
            assert_eq!(pipelining.is_alone(), is_alone, "{sent}");
        }
    }
}
