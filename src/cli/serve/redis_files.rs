//! Refuses to start empty in a directory that has Redis data, and says how to import that.
//!
//! An import only reads Redis's files. Beside an append-only file (AOF), the RDB file may be stale.
//! Only Redis can load an AOF, so that data must come from a running Redis.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{self, Path, PathBuf};

use anyhow::bail;
use sagedb_cli::output::remark;

use crate::server::ReplicaOptions;

/// The default of `dbfilename`.
pub(super) const RDB_NAME: &str = "dump.rdb";

/// The newest Redis data in a directory.
enum RedisData {
    Rdb(PathBuf),
    Aof(PathBuf),
}

/// Fails if `replicas` would start without data, although `dir` has Redis data.
pub(super) fn check(dir: &Path, replicas: &[ReplicaOptions]) -> anyhow::Result<()> {
    let Some(data) = RedisData::find(dir, &BTreeMap::new()) else { return Ok(()) };
    if replicas.iter().any(|replica| was_used(&replica.data)) {
        tracing::warn!(path = %data.path().display(), "this Redis data is not used");
        return Ok(());
    }

    bail!(
        "{}; start with another --data, and {}run `{}`",
        data.refusal(),
        data.preparation(),
        data.import_command()
    )
}

/// As [`check`], for a node. An RDB file beside its data needs no warning here: it is the node's
/// own save, or the node renames it.
pub(super) fn check_node(dir: &Path, replicas: &[ReplicaOptions]) -> anyhow::Result<()> {
    let has_data = replicas.iter().any(|replica| was_used(&replica.data));
    match RedisData::find(dir, &BTreeMap::new()) {
        Some(RedisData::Rdb(_)) if has_data => Ok(()),
        _ => check(dir, replicas),
    }
}

/// As [`check`], for `sage redis-server`. A container has no other directory, so this prints
/// commands that import the data in place. `directives` may give Redis's files other names.
pub(super) fn check_volume(
    dir: &Path,
    directives: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let dir = path::absolute(dir)?;
    let Some(data) = RedisData::find(&dir, directives) else { return Ok(()) };
    if has_node(&dir) {
        return Ok(());
    }

    // The shard moves into place last, so an incomplete import is never served. The empty
    // configuration file stands in for a mounted one, which would be refused as unused.
    let staging = quoted(&dir.join("sage-import"));
    let dir = quoted(&dir);
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
    let url = format!("--url http://127.0.0.1:{port}");
    let import = data.import_command();
    remark(&format!(
        r#"  rm -rf {staging}
  env -i PATH="$PATH" SAGE_LOG=error sage redis-server /dev/null --dir {staging} --bind 127.0.0.1 --port {port} &
  while kill -0 $! && ! sage count {url} >/dev/null 2>&1; do sleep 1; done
  {import} {url} && kill $! && wait $! &&
    mv {staging}/shard-1 {dir} && rm -r {staging} || {{ kill $!; false; }}"#
    ));
    bail!(
        "{}; to import it, {}paste the commands above into a shell, such as that of `docker \
         compose run --rm SERVICE bash`; to start empty, move Redis's files away",
        data.refusal(),
        data.preparation()
    )
}

/// Whether `sage redis-server` has run in this directory.
pub(super) fn has_node(dir: &Path) -> bool {
    was_used(&dir.join("shard-1")) || dir.join("shard-1.created").exists()
}

impl RedisData {
    fn find(dir: &Path, directives: &BTreeMap<String, String>) -> Option<Self> {
        let existing = |directive: &str, default: &str| {
            let given = directives.get(directive).filter(|name| !name.is_empty());
            let names = given.map(String::as_str).into_iter().chain([default]);
            names.map(|name| dir.join(name)).find(|path| path.exists())
        };

        // Before Redis 7, the AOF was one file.
        let aof = existing("appenddirname", "appendonlydir")
            .or_else(|| existing("appendfilename", "appendonly.aof"));
        aof.map(Self::Aof).or_else(|| existing("dbfilename", RDB_NAME).map(Self::Rdb))
    }

    fn path(&self) -> &Path {
        let (Self::Rdb(path) | Self::Aof(path)) = self;
        path
    }

    fn refusal(&self) -> String {
        format!("{} has Redis data, and SageDB would start without it", self.path().display())
    }

    fn preparation(&self) -> &'static str {
        match self {
            Self::Rdb(_) => "",
            Self::Aof(_) => {
                "start Redis on its files (beside an AOF, an RDB file may be stale), set REDIS_URL \
                 to redis://:PASSWORD@HOST:PORT, and "
            }
        }
    }

    fn import_command(&self) -> String {
        match self {
            // The shell opens the file, because in a container it has more rights than `sage`.
            Self::Rdb(path) => format!("sage restore - <{}", quoted(path)),
            Self::Aof(_) => r#"sage migrate "$REDIS_URL""#.to_owned(),
        }
    }
}

/// Whether a replica has run in this directory. If it can't be read, the start fails later.
fn was_used(replica: &Path) -> bool {
    ["LOCK", "wal"].iter().any(|name| replica.join(name).try_exists().unwrap_or(true))
}

/// A path as one argument of a shell.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"))
}
