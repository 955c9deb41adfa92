//! Finds the volumes, files and variables that were meant for another image than Redis's own.
//!
//! For example, Bitnami's image keeps its data in `/bitnami/redis/data`, and takes its password
//! from `REDIS_PASSWORD`. A node that ignored both would look healthy, admit every client, and lose
//! its data with its container. So a first start is refused, with what to change.
//!
//! A node that has data only warns, because it has served like this before. It never switches to
//! the other directory, where it would start empty.

use std::path::{self, Path, PathBuf};
use std::{env, fs};

use anyhow::ensure;

/// Where other images keep their data. A directory precedes those below it.
const DATA_DIRECTORIES: &[&str] = &[
    "/bitnami/redis/data",
    "/bitnami/valkey/data",
    "/bitnami/keydb/data",
    // Harbor and Ubuntu, then sclorg and Red Hat.
    "/var/lib/redis",
    "/var/lib/valkey",
    "/var/lib/redis/data",
    "/var/lib/valkey/data",
    "/var/lib/redis-stack",
];
/// A mount at this path or above it is not meant for one program.
const SYSTEM_DIRECTORY: &str = "/var/lib";
/// The volume of our image. It is mounted even if the user names none, and is then anonymous.
const IMAGE_VOLUME: &str = "/data";

/// The configuration files that other images read without an argument, or their directories.
const CONFIGURATIONS: &[&str] = &[
    "/opt/bitnami/redis/etc",
    "/opt/bitnami/redis/mounted-etc",
    "/opt/bitnami/valkey/etc",
    "/opt/bitnami/valkey/mounted-etc",
    "/opt/redis-stack/etc",
    "/redis-stack.conf",
    "/etc/redis.conf",
    "/etc/redis/redis.conf",
    "/etc/valkey/valkey.conf",
];

/// How the names of other images' variables begin.
const PREFIXES: &[&str] = &["REDIS_", "VALKEY_", "KEYDB_", "DFLY_"];

/// What the node is about to start with.
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Start<'a> {
    /// The data directory, as it was given.
    pub(super) data: &'a Path,
    pub(super) has_data: bool,
    /// Whether the arguments name a configuration file.
    pub(super) has_file: bool,
    pub(super) has_password: bool,
    pub(super) has_acl_file: bool,
    pub(super) has_tls: bool,
    /// Whether the node listens only on a loopback address.
    pub(super) is_loopback: bool,
    pub(super) port: Option<u16>,
}

/// Fails with all that a first start would ignore. Later starts log it.
pub(super) fn check(start: &Start<'_>) -> anyhow::Result<()> {
    let mounts = mount_points();
    let data = path::absolute(start.data)?;
    let mut problems = Vec::new();
    problems.extend(unused_volume(start, &data, &mounts));
    problems.extend(unused_configuration(start, &mounts));

    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        // The problem never shows the value, which may be a password.
        if let Some(advice) = advice_for_variable(start, &data, &name, &value.to_string_lossy()) {
            problems.push(format!("{name} has no effect here, {advice}"));
        }
    }

    ensure!(start.has_data || problems.is_empty(), "{}", problems.join("; also, "));
    for problem in problems {
        tracing::warn!("{problem}");
    }
    Ok(())
}

/// The mount points that this process sees; none on a system without Linux's `/proc`.
fn mount_points() -> Vec<PathBuf> {
    let table = fs::read("/proc/self/mounts").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    table.lines().filter_map(|line| line.split(' ').nth(1)).map(PathBuf::from).collect()
}

/// Describes a volume for another image's data, unless the node's data is in such a volume.
fn unused_volume(start: &Start<'_>, data: &Path, mounts: &[PathBuf]) -> Option<String> {
    // An operator who names a directory of their own may run beside a Redis.
    if start.data.is_absolute() && !data.starts_with(IMAGE_VOLUME) {
        return None;
    }

    let mut unused = None;
    for mount in mounts.iter().filter(|mount| !Path::new(SYSTEM_DIRECTORY).starts_with(mount)) {
        let Some(directory) = data_directory_in(mount) else { continue };
        if data.starts_with(mount) {
            return None;
        }
        unused = Some((mount.display(), directory.display()));
    }

    let (mount, directory) = unused?;
    let data = data.display();
    let advice = if start.has_data {
        format!("stop the node, copy {data} into {directory}, and then add `--dir {directory}`")
    } else {
        format!("add `--dir {directory}` to the command, or mount that directory at {data} instead")
    };
    Some(format!(
        "the volume at {mount} is not used, so the next container may start empty: SageDB keeps \
         its data in {data}; {advice}"
    ))
}

/// The directory in which another image would keep its data in this mount.
fn data_directory_in(mount: &Path) -> Option<&'static Path> {
    let all = DATA_DIRECTORIES.iter().map(|directory| Path::new(*directory));
    let inside: Vec<_> = all.filter(|directory| directory.starts_with(mount)).collect();
    inside.iter().rfind(|directory| directory.exists()).or(inside.first()).copied()
}

/// Describes a mounted configuration that is not read. It may have a password.
fn unused_configuration(start: &Start<'_>, mounts: &[PathBuf]) -> Option<String> {
    if start.has_file {
        return None;
    }

    let path = mounts.iter().find_map(|mount| configuration_in(mount))?.display();
    Some(format!(
        "the configuration at {path} is not read: name the file in the command, as in \
         `redis-server FILE`, or remove the mount"
    ))
}

/// The configuration that this mount is, is a part of, or contains.
fn configuration_in(mount: &Path) -> Option<&Path> {
    let mut all = CONFIGURATIONS.iter().map(|path| Path::new(*path));
    if all.clone().any(|path| mount.starts_with(path)) {
        return Some(mount);
    }

    // A mount such as `/` or `/etc` is not meant for one program.
    mount.parent()?.parent()?;
    all.find(|path| path.starts_with(mount) && path.exists())
}

/// What happens because a variable is ignored, and what to do. `None` if it makes no difference.
fn advice_for_variable(
    start: &Start<'_>,
    data: &Path,
    name: &str,
    value: &str,
) -> Option<&'static str> {
    const NO_PASSWORD: &str = "so every client would be admitted: set SAGE_REQUIREPASS or pass \
        --requirepass, or remove the variable to run without a password";

    let lower = value.to_ascii_lowercase();
    let is_yes = matches!(&*lower, "yes" | "true" | "1");
    let is_no = matches!(&*lower, "no" | "false" | "0");
    if name == "ALLOW_EMPTY_PASSWORD" && is_no && !start.has_password {
        return Some(NO_PASSWORD);
    }
    if value.is_empty() {
        return None;
    }

    // `NAME_FILE` has the path of the value. It is not read, so it never counts as harmless.
    let name = name.to_ascii_uppercase();
    let name = name.strip_suffix("_FILE").unwrap_or(&name);
    Some(match PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix))? {
        "PASSWORD" | "PASS" | "REQUIREPASS" if !start.has_password => NO_PASSWORD,
        "ACLFILE" if !start.has_acl_file => {
            "so its users would not exist: pass --aclfile, or remove the variable"
        }
        "OVERRIDES" if !start.has_file => {
            "so its directives would not apply: pass --include, or remove the variable"
        }
        // The entrypoint applies Valkey's. 0.4.0 ignored the others, which may have a `--dir`.
        "EXTRA_FLAGS" if name != "VALKEY_EXTRA_FLAGS" => {
            "so its flags would not apply: pass them in the command, but --dir only at the first \
             start, and remove the variable"
        }
        "DISABLE_COMMANDS" => {
            "so the commands would be allowed: deny them, as with `--user default on >PASSWORD ~* \
             &* +@all -flushall`, and remove the variable"
        }
        "TLS_ENABLED" if !is_no && !start.has_tls => {
            "so traffic would not be encrypted: set SAGE_TLS_CERT, SAGE_TLS_KEY and SAGE_TLS_CA, \
             or remove the variable"
        }
        "ALLOW_REMOTE_CONNECTIONS" if !is_yes && !start.is_loopback => {
            "so other hosts could connect: pass `--bind 127.0.0.1`, or remove the variable"
        }
        "REPLICATION_MODE" if !matches!(&*lower, "master" | "primary") => {
            "so this node would not be a replica: run three nodes with `sage node`, or remove the \
             variable"
        }
        "PORT_NUMBER" if value.parse().ok() != start.port => {
            "so clients would not find the node: pass --port, or remove the variable"
        }
        // A relative path is one on the host, from a file of variables that all services share.
        "DATA_DIR" if value.starts_with('/') && Path::new(value) != data => {
            "so the data would be in another directory: pass --dir at the first start, or remove \
             the variable"
        }
        _ => return None,
    })
}
