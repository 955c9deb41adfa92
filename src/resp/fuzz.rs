//! The fuzz target for Redis commands.

use sagedb_protocol::fuzz::{AllocationGuard, Decoded, allowed, round_trip};

use crate::resp::connection::parser::{Argv, ParseError, Parser, ParserLimits};

/// Large enough for any short input.
const LIMITS: ParserLimits =
    ParserLimits { argument_bytes: 1024 * 1024, bytes: 1024 * 1024, is_authenticated: true };

/// Reads the commands of a connection, up to the first error.
///
/// # Panics
/// If the parser breaks a rule.
pub fn redis(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    let decode = |bytes: &[u8]| {
        let mut parser = Parser::default();
        let mut commands = Vec::new();
        parser.received.extend_from_slice(bytes);

        loop {
            match parser.next(LIMITS) {
                Ok(Some(args)) => commands.push(args),
                Err(ParseError::Skipped(_)) => {}
                Ok(None) | Err(_) => break,
            }
        }
        if commands.is_empty() { None } else { Some(commands) }
    };

    round_trip(bytes, watch, allowed(bytes.len()), decode, |commands| encode(commands))
}

/// Commands as clients send them.
pub(super) fn encode(commands: &[Argv]) -> Vec<u8> {
    let mut sent = Vec::new();
    for args in commands {
        sent.extend(format!("*{}\r\n", args.len()).bytes());
        for arg in args.iter() {
            sent.extend(format!("${}\r\n", arg.len()).bytes());
            sent.extend(arg.iter().chain(b"\r\n"));
        }
    }
    sent
}

/// Valid commands, as a start for fuzzing.
#[cfg(test)]
pub(crate) fn redis_seeds() -> Vec<Vec<u8>> {
    let command = |text: &str| text.split(' ').map(|arg| arg.to_owned().into()).collect();
    let login = ["HELLO 3 AUTH ann token", "CLIENT SETINFO LIB-NAME redis-py"];
    let writes = ["SET key value EX 10", "MULTI", "INCR counter", "EXEC", "GET "];
    [&login[..], &writes]
        .map(|commands| encode(&commands.iter().map(|line| command(line)).collect::<Vec<_>>()))
        .into()
}
