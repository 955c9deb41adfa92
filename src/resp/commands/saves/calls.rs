//! `SAVE`, `BGSAVE` and `LASTSAVE`, and the two commands of `redis-cli --rdb`.

use std::sync::Arc;

use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_types::kv::scan::Span;

use crate::backend::rights;
use crate::resp::call::LocalCall;
use crate::resp::commands::Client;
use crate::resp::commands::saves::export::Export;
use crate::resp::session::Change;

/// How far a client is with its request for an RDB file.
#[derive(Default)]
pub(in crate::resp) enum FileRequest {
    #[default]
    None,
    /// It has declared that it wants only the file, and no writes after it.
    Declared,
    /// The file is sent after the last reply. The mutex only makes the client `Sync`.
    Started(Box<Mutex<Export>>),
}

impl Client {
    /// `SAVE`
    pub(in crate::resp) async fn save(&self) -> Result<Reply, CommandError> {
        self.check_backup_rights()?;
        let saving = self.server.start_save(self.shared_user(), self.deadline)?;
        match saving.await.map_err(CommandError::error)? {
            Ok(()) => Ok(Reply::OK),
            Err(error) => Err(CommandError::error(format!("the save has failed: {error:#}"))),
        }
    }

    /// `BGSAVE [SCHEDULE]`. No other work delays a save, so the option has no effect.
    pub(in crate::resp) fn save_in_background(
        &self,
        call: &LocalCall<'_>,
    ) -> Result<Reply, CommandError> {
        if call.args.len() > 1 + usize::from(call.is(1, "schedule")) {
            return Err(CommandError::syntax());
        }
        self.check_backup_rights()?;
        self.server.start_save(self.shared_user(), self.deadline)?;
        Ok(Reply::Status("Background saving started".into()))
    }

    /// `LASTSAVE`
    pub(in crate::resp) fn last_save(&self) -> Result<Reply, CommandError> {
        Ok(Reply::count(self.server.saves()?.status().last_save))
    }

    /// `REPLCONF capa eof` and `REPLCONF rdb-only 1`
    pub(in crate::resp) fn configure_sync(
        &mut self,
        call: &LocalCall<'_>,
    ) -> Result<Reply, CommandError> {
        match call.args.len() {
            3 if call.is(1, "capa") && call.is(2, "eof") => {}
            3 if call.is(1, "rdb-only") && call.is(2, "1") => {
                self.file_request = FileRequest::Declared;
            }
            _ => return Err(no_replication()),
        }
        Ok(Reply::OK)
    }

    /// `SYNC`. A Redis replica falls back to it, and would replace its data with a file that no
    /// writes follow. So only a client that has asked for just the file gets one.
    pub(in crate::resp) async fn sync(&mut self) -> Result<Reply, CommandError> {
        if !matches!(self.file_request, FileRequest::Declared) {
            return Err(no_replication());
        }
        self.check_backup_rights()?;

        let server = Arc::clone(&self.server);
        let user = self.shared_user();
        let export = Export::start(&server, user.as_deref(), self.deadline).await?;
        self.file_request = FileRequest::Started(Box::new(export.into()));
        self.changes.push(Change::Quit);
        Ok(Reply::Several(Vec::new()))
    }

    /// The file that `SYNC` has started, and a future that ends if the client's rights change.
    pub(in crate::resp) fn take_export(
        &mut self,
    ) -> Option<(Export, impl Future<Output = ()> + use<>)> {
        let FileRequest::Started(export) = std::mem::take(&mut self.file_request) else {
            return None;
        };
        Some((
            export.into_inner(),
            self.server.options.users.until_changed(self.context.login.clone()),
        ))
    }

    fn check_backup_rights(&self) -> Result<(), CommandError> {
        let Some(user) = self.user() else { return Ok(()) };
        rights::backup(user, &Span::default()).map_err(|denial| self.deny(denial))
    }
}

fn no_replication() -> CommandError {
    CommandError::error(
        "Redis can't replicate from SageDB; to copy the data, use `sage backup`, or `redis-cli \
         --rdb` of version 6.2 or later",
    )
}
