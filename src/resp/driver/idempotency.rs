//! Which commands of an HTTP request can have an idempotency key, and what identifies its retry.

use bytes::Bytes;
use keyspace::command::{Flag, Run};
use keyspace::redis::error::CommandError;
use sagedb_protocol::cross_shard::TxnKey;
use sagedb_protocol::redis::Argv;
use sagedb_types::codec;
use xxhash_rust::xxh3::Xxh3;

use crate::backend::CommandRequest;

/// The idempotency key of a request, with the hash of its database and its commands. Groups store
/// that hash, so it must never change.
///
/// # Errors
/// Unless the commands are one atomic unit with a declared key, whose group can remember the reply.
pub(super) fn key_of(request: &CommandRequest) -> Result<Option<TxnKey>, CommandError> {
    let Some(key) = request.idempotency_key.clone() else { return Ok(None) };
    let mut hash = Xxh3::new();
    hash.update(&[request.database, request.is_transaction.into()]);

    let mut has_key = false;
    for args in &request.commands {
        // An invalid command gets its usual error, and then nothing executes.
        let Ok(args) = args else { return Ok(None) };
        let Some(command) = args.command().filter(|command| command.check_arity(args).is_ok())
        else {
            return Ok(None);
        };

        if matches!(command.run, Run::Session) || command.has(Flag::AllKeys) {
            let name = command.name;
            return Err(CommandError::error(format!("'{name}' can't have an Idempotency-Key")));
        }
        has_key |= command.keys_of(args).next().is_some();
        hash.update(&codec::encode(&normalized(command.name, args)));
    }

    if !has_key {
        return Err(CommandError::error("Idempotency-Key needs a command that names a key"));
    }
    Ok(Some(TxnKey { key, hash: hash.digest() }))
}

/// The name and the arguments of a command. After `NOSCRIPT`, clients replace `EVALSHA` by `EVAL`,
/// so both count as the same command.
fn normalized(name: &'static str, args: &Argv) -> (&'static str, Vec<Bytes>) {
    let mut args = args[1..].to_vec();
    match name {
        "eval" => args[0] = sagedb_scripts::sha1(&args[0]).into(),
        "evalsha" => args[0] = args[0].to_ascii_lowercase().into(),
        _ => return (name, args),
    }
    ("evalsha", args)
}
