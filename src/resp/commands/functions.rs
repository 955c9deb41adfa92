//! `FUNCTION` and `FCALL`.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::command::Command;
use keyspace::rdb::{self, RdbProblem};
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::reply::Reply;
use sagedb_protocol::peer::clients::{ClientsReply, ClientsRequest};
use sagedb_protocol::redis::Invocation;
use sagedb_scripts::Library;
use sagedb_types::host;
use sagedb_types::kv::consistency::Consistency;

use crate::resp::call::{LocalCall, map};
use crate::resp::commands::Client;
use crate::resp::libraries::Catalog;

impl Client {
    /// `FUNCTION`
    pub(super) async fn function(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let subcommand = call.arg(1)?.to_ascii_lowercase();
        match (&subcommand[..], &call.args[2..]) {
            (b"load", [options @ .., code]) => {
                if let Some(unknown) =
                    options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace"))
                {
                    return Err(CommandError::error(format!(
                        "Unknown option given: {}",
                        LocalCall::show(unknown)
                    )));
                }

                let library = self.catalog().await?.load(vec![code.clone()]).await?.remove(0);
                let add = |catalog: &mut Catalog| catalog.add(&library, !options.is_empty());
                self.update_once(call, |catalog| catalog.has(&library), add).await?;
                Ok(Reply::bulk(library.name.clone()))
            }
            (b"restore", [_] | [_, _]) => self.restore_libraries(call).await,
            (b"delete", [name]) => {
                let name = String::from_utf8_lossy(name);
                let missing = || CommandError::error("Library not found");
                let remove = |catalog: &mut Catalog| {
                    catalog.libraries.remove(&*name).map(drop).ok_or_else(missing)
                };
                self.update_once(call, |catalog| !catalog.libraries.contains_key(&*name), remove)
                    .await
            }
            (b"flush", [_]) if !call.is(2, "sync") && !call.is(2, "async") => {
                Err(CommandError::error("FUNCTION FLUSH only supports SYNC|ASYNC option"))
            }
            (b"flush", [] | [_]) => {
                self.update(|catalog| {
                    *catalog = Catalog::default();
                    Ok(())
                })
                .await
            }
            (b"dump", []) => Ok(Reply::Bulk(self.catalog().await?.dump())),
            (b"list", _) => list(&*self.catalog().await?, call),
            (b"kill", []) => self.kill_scripts().await,
            (b"stats", []) => {
                let running = self.running_function().await?;
                let libraries = &self.catalog().await?.libraries;
                let functions: usize =
                    libraries.values().map(|library| library.functions.len()).sum();
                let lua = map([
                    ("libraries_count", Reply::count(libraries.len())),
                    ("functions_count", Reply::count(functions)),
                ]);
                Ok(map([("running_script", running), ("engines", map([("LUA", lua)]))]))
            }
            (b"load" | b"delete" | b"dump" | b"kill" | b"stats", _) | (b"restore", []) => {
                let name = String::from_utf8_lossy(&subcommand);
                Err(CommandError::error(format!(
                    "wrong number of arguments for 'function|{name}' command"
                )))
            }
            (b"restore" | b"flush", _) => Err(CommandError::error(format!(
                "unknown subcommand or wrong number of arguments for '{}'. Try FUNCTION HELP.",
                LocalCall::show(&call.args[1])
            ))),
            _ => Err(call.unknown_subcommand()),
        }
    }

    /// A function that any node is running, for `FUNCTION STATS`.
    async fn running_function(&self) -> Result<Reply, CommandError> {
        let restricted = self.user().filter(|user| !user.sees_all_commands());
        let viewer = restricted.map(|user| user.name.clone());
        let own = describe_running_function(viewer.as_deref());
        if !own.is_nil() {
            return Ok(own);
        }

        for reply in self.ask_others(ClientsRequest::RunningFunction { viewer }).await?.replies {
            if let ClientsReply::Function(running) = reply
                && !running.is_nil()
            {
                return Ok(running);
            }
        }
        Ok(Reply::Nil)
    }

    /// `FCALL` as the call of a script.
    pub(super) async fn function_call(
        &self,
        command: &Command,
        args: &[Bytes],
    ) -> Result<Invocation, CommandError> {
        let may_be_stale =
            command.name == "fcall_ro" && self.context.consistency == Consistency::Stale;
        let trusts_lease = self.server.options.lease_reads || may_be_stale;
        let since = (!trusts_lease).then_some(self.batch_began);
        let mut catalog =
            self.server.node.libraries.current(&self.server.kv, since, self.deadline).await?;
        if catalog.find(&args[1]).is_none() {
            // The cached copy may lack a new library, because adding one doesn't wait for the
            // lease.
            catalog = self.catalog().await?;
        }
        let (library, function) =
            catalog.find(&args[1]).ok_or_else(|| CommandError::error("Function not found"))?;

        let call = Invocation::new(self.context.database, args.to_vec().into());
        LocalCall { args }
            .integer(2)
            .map_err(|_| CommandError::error("Bad number of keys provided"))?;
        call.script_arguments()?;
        if command.name == "fcall_ro" && function.writes() {
            return Err(CommandError::error(
                "Can not execute a script with write flag using *_ro command.",
            ));
        }

        // The leader gets an `EVALSHA` with the name of the function as its last argument.
        let script = library.script(function)?;
        let mut args = args.to_vec();
        args[0] = if function.writes() { "evalsha" } else { "evalsha_ro" }.into();
        args[1] = Bytes::copy_from_slice(script.sha.as_bytes());
        args.push(function.name.clone().into());
        Ok(Invocation { args: args.into(), script: Some(script.text.clone()), ..call })
    }

    /// `FUNCTION RESTORE payload [FLUSH | APPEND | REPLACE]`
    async fn restore_libraries(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        if call.args.len() > 3
            && !["flush", "append", "replace"].iter().any(|policy| call.is(3, policy))
        {
            return Err(CommandError::error(
                "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }

        let codes = rdb::restore_libraries(call.arg(2)?).map_err(|error| match error.problem {
            RdbProblem::Checksum | RdbProblem::Version(_) => {
                CommandError::error("DUMP payload version or checksum are wrong")
            }
            _ => CommandError::error(format!("invalid payload {error}")),
        })?;
        let libraries = self.catalog().await?.load(codes).await?;

        let is_done = |catalog: &Catalog| {
            !call.is(3, "flush") && libraries.iter().all(|library| catalog.has(library))
        };
        self.update_once(call, is_done, |catalog| {
            let is_restored = |name: &String| libraries.iter().any(|library| library.name == *name);
            if call.is(3, "flush") {
                *catalog = Catalog::default();
            } else if call.is(3, "replace") {
                catalog.libraries.retain(|name, _| !is_restored(name));
            }
            let replaces = false;
            libraries.iter().try_for_each(|library| catalog.add(library, replaces))
        })
        .await
    }

    /// The newest libraries, regardless of the lease.
    async fn catalog(&self) -> Result<Arc<Catalog>, CommandError> {
        self.server.node.libraries.current(&self.server.kv, Some(host::now()), self.deadline).await
    }

    /// Makes a change that fails if it is done already, unless the client has just done it through
    /// [another port](super::broadcasts).
    async fn update_once(
        &self,
        call: &LocalCall<'_>,
        is_done: impl Fn(&Catalog) -> bool,
        change: impl Fn(&mut Catalog) -> Result<(), CommandError>,
    ) -> Result<Reply, CommandError> {
        let mut is_new_here = false;
        if self.about.endpoint.replica.is_some() {
            let changes = usize::from(!is_done(&*self.catalog().await?));
            is_new_here = self.changes_at_port(call.args, changes, None).await > 0;
        }

        self.update(
            |catalog| if is_new_here && is_done(catalog) { Ok(()) } else { change(catalog) },
        )
        .await
    }

    async fn update(
        &self,
        change: impl Fn(&mut Catalog) -> Result<(), CommandError>,
    ) -> Result<Reply, CommandError> {
        self.server.node.libraries.update(&self.server.kv, self.deadline, change).await?;
        Ok(Reply::OK)
    }
}

/// `FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]`
fn list(catalog: &Catalog, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
    let mut args = call.options(2);
    let mut pattern = None;
    let mut with_code = false;
    while !args.is_empty() {
        if !with_code && args.option("withcode") {
            with_code = true;
        } else if pattern.is_none() && args.option("libraryname") {
            pattern = Some(
                args.bytes()
                    .map_err(|_| CommandError::error("library name argument was not given"))?,
            );
        } else {
            return Err(CommandError::error(format!(
                "Unknown argument {}",
                LocalCall::show(args.bytes()?)
            )));
        }
    }

    let mut steps = Steps::default();
    let pattern = match pattern {
        Some(pattern) => Pattern::new(&pattern.to_ascii_lowercase(), &mut steps)?,
        None => Pattern::new(b"*", &mut steps)?,
    };
    let shown = catalog
        .libraries
        .values()
        .filter(|library| pattern.matches(library.name.to_lowercase().as_bytes(), &mut steps));
    Ok(Reply::Array(shown.map(|library| describe(library, with_code)).collect()))
}

fn describe(library: &Library, with_code: bool) -> Reply {
    let functions = library.functions.values().map(|function| {
        let flags = function.flags.iter().map(|flag| Reply::Status((*flag).into()));
        map([
            ("name", Reply::bulk(function.name.clone())),
            ("description", function.description.clone().map_or(Reply::Nil, Reply::Bulk)),
            ("flags", Reply::Set(flags.collect())),
        ])
    });

    let fields = [
        ("library_name", Reply::bulk(library.name.clone())),
        ("engine", Reply::bulk("LUA")),
        ("functions", Reply::Array(functions.collect())),
    ];
    let code =
        if with_code { Some(("library_code", Reply::Bulk(library.code.clone()))) } else { None };
    map(fields.into_iter().chain(code))
}

/// The oldest function that this process is running. A `viewer` sees only its own arguments.
pub(in crate::resp) fn describe_running_function(viewer: Option<&str>) -> Reply {
    let Some(running) = sagedb_scripts::running_function() else { return Reply::Nil };
    let [_, _, arguments @ .., name] = &running.args[..] else { return Reply::Nil };

    let caller = running.user.as_ref().map(|user| user.name.as_str());
    let is_visible = viewer.is_none() || viewer == caller;
    let mut command = vec![Reply::bulk("fcall"), Reply::Bulk(name.clone())];
    if is_visible {
        command.extend(arguments.iter().cloned().map(Reply::Bulk));
    }

    map([
        ("name", Reply::Bulk(name.clone())),
        ("command", Reply::Array(command)),
        ("duration_ms", Reply::count(running.started.elapsed().as_millis())),
    ])
}
