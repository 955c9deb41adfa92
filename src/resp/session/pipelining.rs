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

use crate::resp::connection::PAUSE;

/// Neither clients nor networks split a pipeline of fewer bytes.
const PACKET_BYTES: usize = 1200;
/// The bytes around an argument, about: `$3\r\n` and `\r\n`.
const FRAMING_BYTES: usize = 8;

/// Tracks a client's recent bursts.
#[derive(Debug, Default)]
pub(super) struct Pipelining {
    current: Burst,
    /// The burst before, unless there was a pause after it.
    previous: Burst,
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
    /// Records a command, or with `None` the start of a transaction. A skipped command has no
    /// arguments.
    pub(super) fn record(&mut self, arguments: Option<&[Bytes]>) {
        if self.has_ended {
            self.has_ended = false;
            self.previous = std::mem::take(&mut self.current);
        }

        let bytes = match arguments {
            None => 0,
            // The command was skipped: it was too large, or was shed under load. Its size is
            // unknown, so it counts as a full packet.
            Some([]) => PACKET_BYTES,
            Some(arguments) => arguments.iter().map(|arg| arg.len() + FRAMING_BYTES).sum(),
        };
        self.current.commands = self.current.commands.saturating_add(1);
        self.current.bytes = self.current.bytes.saturating_add(bytes);
    }

    /// Records that all commands were answered, and that no other had begun to arrive by then. The
    /// next bytes came after this `silence`. No transaction may be open.
    pub(super) fn end_burst(&mut self, silence: Duration) {
        self.has_ended = true;
        if silence >= PAUSE {
            self.current = Burst::default();
        }
    }

    /// Whether the last command or transaction was sent on its own, outside a pipeline.
    pub(super) fn is_alone(&self) -> bool {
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
            ("multi", true),
            ("large | multi", true),
            ("multi | large", true),
            ("incr multi", false),
            ("multi multi", false),
        ] {
            let mut pipelining = Pipelining::default();
            for event in sent.split(' ') {
                match event {
                    "|" => pipelining.end_burst(Duration::ZERO),
                    "..." => pipelining.end_burst(PAUSE),
                    "large" => pipelining.record(Some(&[vec![0; PACKET_BYTES].into()])),
                    "multi" => pipelining.record(None),
                    name => pipelining.record(Some(&[name.into()])),
                }
            }
            assert_eq!(pipelining.is_alone(), is_alone, "{sent}");
        }
    }
}
