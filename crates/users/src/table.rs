//! All users of a cluster. Its text is an ACL file of Redis.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use sagedb_types::http::users::UserChange;

use crate::account::{Account, DEFAULT_USER, Login};
use crate::user::{ADMIN_COMMAND, sha256};

/// A password of this many bytes is a *token*: it identifies its user without a name.
const TOKEN_BYTES_MIN: usize = 32;

/// Accounts by name.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct UserTable(BTreeMap<String, Arc<Account>>);

impl UserTable {
    /// The users of a new cluster: the default user needs no password, and may do everything.
    pub(super) fn open() -> Self {
        Self::parse("user default on nopass ~* &* +@all").expect("valid rules")
    }

    /// Parses lines like `user NAME RULE...`. Without a line for the default user, that is off.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut table = Self::default();
        for (number, line) in (1..).zip(text.lines()) {
            let parsed = match &line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
                [] => Ok(()),
                [comment, ..] if comment.starts_with('#') => Ok(()),
                ["user", name, ..] if table.get(name).is_some() => Err("a duplicate user".into()),
                ["user", name, rules @ ..] => table.set(name, rules),
                _ => Err("expected `user NAME RULE...`".into()),
            };
            parsed.map_err(|reason| format!("line {number}: {reason}"))?;
        }
        table.set(DEFAULT_USER, &[""])?;
        Ok(table)
    }

    /// The account with this name, even if it is off.
    pub fn get(&self, name: &str) -> Option<&Arc<Account>> {
        self.0.get(name)
    }

    /// Sorted by name.
    pub fn accounts(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.0.values()
    }

    /// `ACL LIST`
    pub fn lines(&self) -> Vec<String> {
        self.accounts().map(ToString::to_string).collect()
    }

    /// `ACL SETUSER`. An invalid rule changes nothing.
    pub fn set(&mut self, name: &str, rules: &[impl AsRef<[u8]>]) -> Result<(), String> {
        let account = match self.get(name) {
            Some(old) => old.with(rules)?,
            None => Account::new(name)?.with(rules)?,
        };
        self.0.insert(name.into(), Arc::new(account));
        Ok(())
    }

    /// `ACL DELUSER`. Returns whether the user existed.
    pub fn delete(&mut self, name: &str) -> Result<bool, String> {
        if name == DEFAULT_USER {
            return Err("The 'default' user cannot be removed".into());
        }
        Ok(self.0.remove(name).is_some())
    }

    /// Applies a change of `POST /users` or `sage user`.
    pub fn apply(&mut self, change: &UserChange) -> Result<(), String> {
        let name = &change.name;
        match (change.exists, self.get(name)) {
            (Some(true), None) => Err(format!("there is no user {name:.64}")),
            (Some(false), Some(_)) => Err(format!("user {name} exists; use `sage user set`")),
            _ if change.delete => self.delete(name).map(drop),
            _ => self.set(name, &change.rules),
        }
    }

    /// Adds the users of another table, in place of those with the same names.
    pub(super) fn merge(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    /// Replaces an open default user by that of a seed. The seed's other users are added only if
    /// no administrator would be left: they may have been revoked.
    pub(super) fn close_with(&mut self, seed: &Self) {
        self.0.extend(seed.get(DEFAULT_USER).map(|it| (DEFAULT_USER.into(), Arc::clone(it))));
        if !self.has_admin() {
            self.merge(seed);
        }
    }

    /// Whether some user can change users.
    pub fn has_admin(&self) -> bool {
        self.accounts().any(|it| it.is_on && it.user.check_command(ADMIN_COMMAND).is_ok())
    }

    /// The login of a client without credentials, if the default user needs none.
    pub fn anonymous(&self) -> Option<Login> {
        let account = self.get(DEFAULT_USER).filter(|account| account.accepts(None))?;
        Some(Login::new(Arc::clone(account), None))
    }

    /// Checks a password. Clients that know no name send [`DEFAULT_USER`]: then a token may be that
    /// of any one user.
    pub fn log_in(&self, name: &str, password: &[u8]) -> Option<Login> {
        let hash = sha256(password);
        let mut account = self.get(name);
        if name == DEFAULT_USER && password.len() >= TOKEN_BYTES_MIN {
            let mut owners =
                self.accounts().filter(|it| it.accepts(Some(&hash)) && !it.accepts(None));
            if let (Some(owner), None) = (owners.next(), owners.next()) {
                account = Some(owner);
            }
        }
        let account = Arc::clone(account.filter(|account| account.accepts(Some(&hash)))?);
        Some(Login::new(account, Some(hash.into())))
    }

    /// Whether a password without a name would only be that of a default user who needs none.
    pub fn is_superfluous(&self, password: &[u8]) -> bool {
        self.log_in(DEFAULT_USER, password).is_some_and(|login| login.account.accepts(None))
    }

    /// A login with the rights that it has in this table; `None` if it was revoked.
    pub fn renew(&self, login: &Login) -> Option<Login> {
        let account = self.get(&login.account.user.name)?;
        (!login.is_revoked_by(account)).then(|| login.with(account))
    }

    /// Checks that a login has the same rights in this table. `None` is an unrestricted client
    /// without credentials.
    pub fn check_unchanged(&self, login: Option<&Login>) -> Result<(), String> {
        let new = login.map_or_else(|| self.anonymous(), |login| self.renew(login));
        let new = new.filter(|new| new.user() == login.and_then(Login::user));
        new.map(drop).ok_or_else(|| "the rights of the user have changed".into())
    }
}

impl fmt::Display for UserTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.accounts().try_for_each(|account| writeln!(f, "{account}"))
    }
}
