//! Users: who may read and write which keys.
//!
//! A user has a token of 256 random bits, and the file has its SHA-256. Such a token can't be
//! brute-forced, so a slow password hash would add no protection, and every request would pay for
//! it.

use std::collections::HashMap;
use std::fs;
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use tempfile::NamedTempFile;

use crate::types::error::{Error, NotAllowed};
use crate::types::host;
use crate::users::rights::hash;

pub(crate) use crate::users::rights::{Grant, Right, User};

pub(crate) mod channels;
pub(crate) mod rights;

/// How often the file is checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The requests with a wrong token that one address may send in [`FAILURES_WINDOW`].
const FAILURES_MAX: u32 = 10;
const FAILURES_WINDOW: Duration = Duration::from_secs(60);
/// The most addresses whose failures are counted.
const ADDRESSES_MAX: usize = 4096;

pub(crate) fn read(path: &Path) -> Result<Vec<User>, String> {
    let text = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    serde_json::from_slice(&text).map_err(|error| format!("{}: {error}", path.display()))
}

/// Replaces a file of users. Only its owner can read it; an existing file keeps its owner and mode,
/// so that the servers can still read it.
pub(crate) fn write(path: &Path, users: &[User]) -> std::io::Result<()> {
    // If the path is a symbolic link, the file behind it is replaced.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let mut file = NamedTempFile::new_in(dir.unwrap_or(Path::new(".")))?;
    serde_json::to_writer_pretty(&mut file, users)?;
    file.write_all(b"\n")?;
    file.as_file().sync_all()?;
    if let Ok(old) = fs::metadata(path) {
        chown(file.path(), Some(old.uid()), Some(old.gid()))?;
        file.as_file().set_permissions(old.permissions())?;
    }
    file.persist(path)?;
    Ok(())
}

/// The users of a server, from a file that is read again when it has changed.
#[derive(Debug)]
pub struct Users {
    path: PathBuf,
    loaded: Mutex<Loaded>,
    /// For each address, how many requests had a wrong token, and when the first of them came.
    failures: Mutex<HashMap<IpAddr, (u32, Instant)>>,
}

#[derive(Debug)]
struct Loaded {
    /// One entry for each token of a user, so that a removed token affects only those who use it.
    users: Arc<[Arc<User>]>,
    changed: Option<SystemTime>,
    checked: Instant,
}

impl Users {
    pub fn open(path: PathBuf) -> Result<Self, String> {
        let (changed, users) = (changed(&path), by_token(&read(&path)?));
        let loaded = Mutex::new(Loaded { users, changed, checked: host::now() });
        Ok(Self { path, loaded, failures: Mutex::default() })
    }

    /// The user whom the `Authorization` header of a request names. Fails without a valid token.
    pub fn authenticate(
        &self,
        authorization: Option<&str>,
        from: Option<IpAddr>,
    ) -> Result<Arc<User>, Error> {
        let Some((name, token)) = authorization.and_then(credentials) else {
            return Err(Error::NotAllowed(NotAllowed::Login));
        };
        self.log_in(name.as_deref(), &token, from)
    }

    /// The user with this token. If a name is given, it must be theirs.
    pub fn log_in(
        &self,
        name: Option<&str>,
        token: &str,
        from: Option<IpAddr>,
    ) -> Result<Arc<User>, Error> {
        let sha256 = hash(token);
        let mut found = None;
        // The loop never exits early, to prevent timing attacks on the tokens.
        for user in &*self.current() {
            let is_same = bool::from(user.token_hashes[0].as_bytes().ct_eq(sha256.as_bytes()));
            if is_same && name.is_none_or(|name| name == user.name) {
                found = Some(Arc::clone(user));
            }
        }
        found.ok_or_else(|| self.failed(from))
    }

    /// The user whom a request without a valid token names, for the log. Unknown names are not
    /// logged, because they may be tokens in the wrong place.
    pub fn named(&self, authorization: Option<&str>) -> Option<Arc<User>> {
        let (name, _) = authorization.and_then(credentials)?;
        self.current().iter().find(|user| name.as_ref() == Some(&user.name)).cloned()
    }

    /// A user with the rights that their token has now; `None` if it is no longer valid.
    pub fn current_state(&self, user: &User) -> Option<Arc<User>> {
        let users = self.current();
        users.iter().find(|current| current.token_hashes == user.token_hashes).cloned()
    }

    /// Each user once.
    pub fn all(&self) -> Vec<Arc<User>> {
        let mut all = self.current().to_vec();
        all.dedup_by(|one, other| one.name == other.name);
        all
    }

    /// Whether a user still has the same token and rights.
    pub fn has(&self, user: &User) -> bool {
        self.current().iter().any(|current| **current == *user)
    }

    fn current(&self) -> Arc<[Arc<User>]> {
        let mut loaded = self.loaded.lock();
        if loaded.checked.elapsed() >= CHECK_INTERVAL {
            loaded.checked = host::now();
            let changed = changed(&self.path);
            if changed != loaded.changed {
                match read(&self.path) {
                    Ok(users) => {
                        loaded.changed = changed;
                        tracing::info!(users = users.len(), "the users have changed");
                        loaded.users = by_token(&users);
                    }
                    Err(error) => tracing::error!(%error, "keeping the previous users"),
                }
            }
        }
        Arc::clone(&loaded.users)
    }

    /// Counts a wrong token.
    fn failed(&self, from: Option<IpAddr>) -> Error {
        let Some(from) = from else { return Error::NotAllowed(NotAllowed::Login) };
        let mut failures = self.failures.lock();
        if failures.len() >= ADDRESSES_MAX {
            failures.retain(|_, (_, since)| since.elapsed() < FAILURES_WINDOW);
            if failures.len() >= ADDRESSES_MAX {
                return Error::NotAllowed(NotAllowed::TooManyAttempts);
            }
        }
        let (count, since) = failures.entry(from).or_insert_with(|| (0, host::now()));
        if since.elapsed() >= FAILURES_WINDOW {
            (*count, *since) = (0, host::now());
        }
        *count += 1;
        if *count > FAILURES_MAX {
            return Error::NotAllowed(NotAllowed::TooManyAttempts);
        }
        Error::NotAllowed(NotAllowed::Login)
    }
}

fn by_token(users: &[User]) -> Arc<[Arc<User>]> {
    let with_one_each = users.iter().flat_map(|user| {
        let with = |hash: &String| User { token_hashes: vec![hash.clone()], ..user.clone() };
        user.token_hashes.iter().map(with).map(Arc::new)
    });
    with_one_each.collect()
}

fn changed(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|file| file.modified()).ok()
}

/// The user's name, if it is given, and the token of `Bearer TOKEN` or `Basic NAME:TOKEN`.
fn credentials(authorization: &str) -> Option<(Option<String>, String)> {
    let (scheme, text) = authorization.split_once(' ')?;
    let text = text.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((None, text.to_owned()));
    }
    let decoded =
        BASE64_STANDARD.decode(text).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"));
    let decoded = String::from_utf8(decoded?).ok()?;
    let (name, token) = decoded.split_once(':')?;
    Some((Some(name.to_owned()), token.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::key::Key;
    use crate::types::kv::scan::Span;

    fn grant(prefix: &str, right: Right) -> Grant {
        Grant { prefix: prefix.into(), right }
    }

    #[test]
    fn a_right_holds_for_its_prefix_and_includes_lesser_rights() {
        let (mut user, _) = User::new("ann".into());
        user.grants = vec![grant("ci:", Right::Write), grant("", Right::Read)];
        let key = |text: &str| Key::new(text).expect("a key");
        for (right, text, may) in [
            (Right::Read, "other", true),
            (Right::Write, "other", false),
            (Right::Write, "ci:1", true),
            (Right::Write, "ci", false),
            (Right::Admin, "ci:1", false),
        ] {
            assert_eq!(user.check_key(right, &key(text)).is_ok(), may, "{right:?} {text}");
        }
        user.grants.pop();
        for (span, may) in [
            (Span::of_prefix(b"ci:"), true),
            (Span::of_prefix(b"ci:x"), true),
            (Span::new("ci:a", "ci:b"), true),
            (Span::of_prefix(b"ci"), false),
            (Span::new("ci:a", ""), false),
            (Span::default(), false),
        ] {
            assert_eq!(user.check_span(Right::Read, &span).is_ok(), may, "{span:?}");
        }
    }

    #[test]
    fn only_the_right_token_logs_in_and_attempts_are_limited() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("users.json");
        let ((ann, token), (bob, other)) = (User::new("ann".into()), User::new("bob".into()));
        write(&path, &[ann, bob]).expect("written");
        let users = Users::open(path).expect("valid");
        let (here, there) = ([127, 0, 0, 1].into(), [127, 0, 0, 2].into());
        let name = |authorization: &str, from: IpAddr| {
            let user = users.authenticate(Some(authorization), Some(from));
            user.map(|user| user.name.clone()).map_err(|error| error.code())
        };
        let basic = |text: String| format!("Basic {}", BASE64_STANDARD.encode(text));
        assert_eq!(name(&format!("bearer {token}"), here), Ok("ann".into()));
        assert_eq!(name(&basic(format!("bob:{other}")), here), Ok("bob".into()));
        for wrong in [basic(format!("ann:{other}")), "Bearer x".into(), "Bearer ".into()] {
            assert_eq!(name(&wrong, here), Err("unauthorized"), "{wrong}");
        }
        for malformed in ["", "Bearer", "Basic !", "Digest x"] {
            assert_eq!(name(malformed, here), Err("unauthorized"), "{malformed}");
        }
        for _ in 3..FAILURES_MAX {
            assert_eq!(name("Bearer x", here), Err("unauthorized"));
        }
        assert_eq!(name("Bearer x", here), Err("too_many_attempts"));
        assert_eq!(name("Bearer x", there), Err("unauthorized"));
        assert_eq!(name(&format!("Bearer {token}"), here), Ok("ann".into()), "others go on");
    }

    #[test]
    fn dropping_a_token_affects_only_who_uses_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("users.json");
        let (mut ann, old) = User::new("ann".into());
        let new = ann.add_token();
        let open = |ann: &User| {
            write(&path, std::slice::from_ref(ann)).expect("written");
            Users::open(path.clone()).expect("valid")
        };
        let users = open(&ann);
        let [old, new] = [old, new].map(|token| {
            users.authenticate(Some(&format!("Bearer {token}")), None).expect("a valid token")
        });
        ann.token_hashes.remove(0);
        let users = open(&ann);
        assert_eq!((users.has(&old), users.has(&new)), (false, true));
    }
}
