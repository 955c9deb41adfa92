//! `EVAL` and its relatives.

use std::sync::Arc;

use crate::resp::command::{Call, Command, Keys};
use crate::resp::commands;
use crate::resp::fault::Fault;
use crate::resp::scripts::{self, Arguments, CACHE, Origin, Script};
use crate::resp::step::Step;
use crate::types::host;

pub(super) const COMMANDS: &[Command] = &[
    Command::write("eval", -3, Keys::COUNTED, |call| eval(call, false)),
    Command::read("eval_ro", -3, Keys::COUNTED, |call| eval(call, true)),
    Command::write("evalsha", -3, Keys::COUNTED, |call| eval_known(call, false)),
    Command::read("evalsha_ro", -3, Keys::COUNTED, |call| eval_known(call, true)),
];

/// `EVAL text count key… argument…`
fn eval(call: &Call<'_>, read_only: bool) -> Result<Step, Fault> {
    let arguments = arguments(call, read_only)?;
    let script = Arc::new(Script::new(call.word(1)?)?);
    // The cached one is compiled already.
    let script = cached(&script.sha).unwrap_or(script);
    Ok(Step::Script(Arc::new(move |draft, fetch| {
        script.bytecode()?;
        CACHE.lock().add(&script, Origin::Client);
        scripts::run(&script, &arguments, draft, fetch)
    })))
}

/// `EVALSHA hash count key… argument…`. The session has put a stored script into the cache.
fn eval_known(call: &Call<'_>, read_only: bool) -> Result<Step, Fault> {
    let arguments = arguments(call, read_only)?;
    let sha = scripts::parse_sha(call.word(1)?).unwrap_or_default();
    // The cache may evict it before the command executes, or an earlier `EVAL` may still add it.
    let known = cached(&sha);
    Ok(Step::Script(Arc::new(move |draft, fetch| {
        let script = known.clone().or_else(|| cached(&sha)).ok_or_else(scripts::no_script)?;
        scripts::run(&script, &arguments, draft, fetch)
    })))
}

fn cached(sha: &str) -> Option<Arc<Script>> {
    CACHE.lock().find(sha).map(|(script, _)| script)
}

fn arguments(call: &Call<'_>, read_only: bool) -> Result<Arguments, Fault> {
    let count = usize::try_from(call.integer(2)?);
    let count = count.map_err(|_| Fault::error("Number of keys can't be negative"))?;
    let words = call.words[3..].split_at_checked(count);
    let text = "Number of keys can't be greater than number of args";
    let (keys, others) = words.ok_or_else(|| Fault::error(text))?;
    let (keys, others, database) = (keys.to_vec(), others.to_vec(), call.database);
    Ok(Arguments { find: commands::find, keys, others, database, read_only, seed: host::random() })
}
