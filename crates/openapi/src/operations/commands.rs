//! The operations that execute Redis commands.

use sagedb_types::code::Code;
use sagedb_types::http::{PATH_INDEX, PATH_MULTI_EXEC, PATH_PIPELINE};

use crate::operations::{ApiOperation, Content, PROCESS};

pub const COMMAND: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_INDEX,
    id: "command",
    tag: "Redis commands",
    summary: "Execute a Redis command",
    description: "This is the protocol of Upstash's clients. The request is like a Redis \
                  connection that ends after it, so commands that block, subscribe or change the \
                  connection are refused. With an `Idempotency-Key`, the command must name a key.",
    query: &["db"],
    headers: &["Upstash-Encoding", "Idempotency-Key"],
    body: Content::Json("Command"),
    responses: &[(200, "the reply", Content::Json("CommandResult"), &[])],
    more_errors: &[Code::CommandFailed, Code::ReplyDropped],
    ..PROCESS
};

pub const PIPELINE: ApiOperation = ApiOperation {
    path: PATH_PIPELINE,
    id: "pipeline",
    summary: "Execute several Redis commands",
    description: "The commands succeed or fail one by one, as in a Redis pipeline.",
    headers: &["Upstash-Encoding"],
    body: Content::Json("Commands"),
    responses: &[(200, "the result of each command", Content::Json("CommandResults"), &[])],
    more_errors: &[Code::CommandFailed],
    ..COMMAND
};

pub const MULTI_EXEC: ApiOperation = ApiOperation {
    path: PATH_MULTI_EXEC,
    id: "multiExec",
    summary: "Execute Redis commands atomically",
    description: "As between `MULTI` and `EXEC`. If a command is refused, none executes. A command \
                  that fails while it executes doesn't undo the others.",
    headers: COMMAND.headers,
    ..PIPELINE
};
