//! All users of a cluster. Its text is a Redis ACL file.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use sagedb_types::http::users::UserChange;

use crate::account::{Account, DEFAULT_USER, Login, is_password_rule};
use crate::user::{ADMIN_COMMAND, sha256};

/// A password of this many bytes is a *token*: it identifies its user without a name.
const TOKEN_BYTES_MIN: usize = 32;
/// Begins the comment that has [`UserTable::password_changes`] in the stored text.
const PASSWORD_CHANGES: &str = "#password-changes";
/// Begins a comment that has an entry of [`UserTable::configured`] in the stored text.
/// Alone, it says that the configuration defined no users.
const CONFIGURED: &str = "#configured";

/// Accounts by name.
#[derive(Clone, Default)]
pub struct UserTable {
    accounts: BTreeMap<String, Arc<Account>>,
    /// How often the default user's password was set. Setting the stored password again changes no
    /// account, but must replace that of `--requirepass` at all nodes.
    pub(super) password_changes: u64,
    /// The stored default user, while `--requirepass` overrides its passwords.
    pub(super) overridden: Option<Arc<Account>>,
    /// The users that a lone node's configuration has defined, with the hash of each definition.
    /// `None` if no configuration was ever applied, as in the data of 0.4.0.
    configured: Option<BTreeMap<String, String>>,
}

impl UserTable {
    /// The users of a new cluster: the default user needs no password, and may do everything.
    pub(super) fn open() -> Self {
        Self::parse("user default on nopass ~* &* +@all").expect("valid rules")
    }

    /// Parses lines like `user NAME RULE...`. Without a line for the default user, that is off.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut table = Self::default();
        let mut password_changes = 0;
        for (number, line) in (1..).zip(text.lines()) {
            let parsed = match &line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
                [] => Ok(()),
                [PASSWORD_CHANGES, count] => {
                    password_changes = count.parse().unwrap_or(0);
                    Ok(())
                }
                [CONFIGURED, name, hash] => {
                    let hashes = table.configured.get_or_insert_default();
                    hashes.insert((*name).into(), (*hash).into());
                    Ok(())
                }
                [CONFIGURED] => {
                    table.configured.get_or_insert_default();
                    Ok(())
                }
                [comment, ..] if comment.starts_with('#') => Ok(()),
                ["user", name, ..] if table.get(name).is_some() => Err("a duplicate user".into()),
                ["user", name, rules @ ..] => table.set_from_file(name, rules),
                _ => Err("expected `user NAME RULE...`".into()),
            };
            parsed.map_err(|reason| format!("line {number}: {reason}"))?;
        }

        // An empty rule creates the default user if it is missing, and changes nothing otherwise.
        table.set(DEFAULT_USER, &[""])?;
        Ok(Self { password_changes, ..table })
    }

    /// The text that the cluster stores. It lacks the password of `--requirepass`.
    pub(super) fn stored_text(&self) -> String {
        let mut table = self.clone();
        if let Some(stored) = &self.overridden {
            table.replace_default_passwords(stored.passwords.clone(), stored.accepts_any_password);
        }

        let mut lines = table.lines();
        if self.password_changes > 0 {
            lines.push(format!("{PASSWORD_CHANGES} {}", self.password_changes));
        }
        if self.configured.as_ref().is_some_and(BTreeMap::is_empty) {
            lines.push(CONFIGURED.into());
        }
        for (name, hash) in self.configured.iter().flatten() {
            lines.push(format!("{CONFIGURED} {name} {hash}"));
        }
        lines.join("\n") + "\n"
    }

    /// The line of each user as the cluster stores it, which is without `--requirepass`.
    pub fn stored_lines(&self) -> Vec<String> {
        self.stored_text().lines().filter(|line| !line.starts_with('#')).map(Into::into).collect()
    }

    /// Makes the password with this hash the default user's only one, in this process.
    pub(super) fn override_password(&mut self, hash: &str) {
        self.overridden = self.get(DEFAULT_USER).cloned();
        self.replace_default_passwords(vec![hash.to_owned()], false);
    }

    fn replace_default_passwords(&mut self, passwords: Vec<String>, accepts_any: bool) {
        if let Some(account) = self.accounts.get_mut(DEFAULT_USER).map(Arc::make_mut) {
            account.passwords = passwords;
            account.accepts_any_password = accepts_any;
        }
    }

    /// The account with this name, even if it is off.
    pub fn get(&self, name: &str) -> Option<&Arc<Account>> {
        self.accounts.get(name)
    }

    /// Sorted by name.
    pub fn accounts(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.accounts.values()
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
        self.accounts.insert(name.into(), Arc::new(account));

        if name == DEFAULT_USER && rules.iter().any(|rule| is_password_rule(rule.as_ref())) {
            self.password_changes = self.password_changes.saturating_add(1);
            self.overridden = None;
        }
        Ok(())
    }

    /// As [`Self::set`], but the error quotes only a rule about commands. Another invalid one may
    /// be a part of a password.
    pub fn set_from_file(&mut self, name: &str, rules: &[impl AsRef<[u8]>]) -> Result<(), String> {
        self.set(name, rules).map_err(|error| match error.split_once(" '") {
            Some((_, quoted)) if !quoted.starts_with(['+', '-']) => {
                let reason = quoted.rsplit_once("': ").filter(|_| error.starts_with("Error in"));
                let reason = reason.map_or("Unmatched parenthesis", |(_, reason)| reason);
                format!("user {name} has an invalid rule: {reason}")
            }
            Some(_) | None => error,
        })
    }

    /// Whether a client without credentials lacks any right.
    pub fn restricts_clients(&self) -> bool {
        self.anonymous().is_none_or(|login| login.user().is_some())
    }

    /// `ACL DELUSER`. Returns whether the user existed.
    pub fn delete(&mut self, name: &str) -> Result<bool, String> {
        if name == DEFAULT_USER {
            return Err("The 'default' user cannot be removed".into());
        }
        Ok(self.accounts.remove(name).is_some())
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
        self.accounts.extend(other.accounts.clone());
    }

    /// Replaces an open default user by that of a seed. The seed's other users are added only if
    /// no administrator would be left: they may have been revoked.
    pub(super) fn close_with(&mut self, seed: &Self) {
        if let Some(account) = seed.get(DEFAULT_USER) {
            self.accounts.insert(DEFAULT_USER.into(), Arc::clone(account));
        }
        if !self.has_admin() {
            self.merge(seed);
        }
    }

    /// Applies what has changed in a configuration since it was last applied to this table, and
    /// returns whether anything has. `configured` may lack the default user, which then stays as it
    /// is: removing a line never opens a node.
    ///
    /// For example, the configuration defines ann and bob, and clients change both and add eve. If
    /// the next configuration has the same line for ann and none for bob, then ann keeps her
    /// change, bob is deleted, and eve stays.
    pub(super) fn configure(&mut self, configured: &Self) -> bool {
        let mut last = self.configured.take().unwrap_or_default();
        if configured.closes_default_user() && self.anonymous().is_some() {
            last.remove(DEFAULT_USER);
        }

        let hashes = configured.hashes();
        for (name, account) in &configured.accounts {
            if last.get(name) != hashes.get(name) {
                self.accounts.insert(name.clone(), Arc::clone(account));
            }
        }

        self.accounts.retain(|name, _| {
            name == DEFAULT_USER || configured.get(name).is_some() || !last.contains_key(name)
        });
        let has_changed = hashes != last;
        self.configured = Some(hashes);
        has_changed
    }

    /// As [`Self::configure`], for stored users and an ACL file. Version 0.4.0 took the file as a
    /// seed, and stored no hashes. Clients may have revoked its lines since, so they count as
    /// applied.
    pub(super) fn configure_from_file(&mut self, file: &Self) -> bool {
        if self.configured.is_some() {
            return self.configure(file);
        }

        if file.closes_default_user() && self.anonymous().is_some() {
            self.close_with(file);
        }
        self.configured = Some(file.hashes());
        true
    }

    /// The hash of each user's definition, by name.
    fn hashes(&self) -> BTreeMap<String, String> {
        let hash = |account: &Account| sha256(account.to_string().as_bytes());
        self.accounts.iter().map(|(name, account)| (name.clone(), hash(account))).collect()
    }

    /// The users that clients have added, changed or deleted, compared with a configuration.
    pub(super) fn differences(&self, configured: &Self) -> Vec<String> {
        let is_added = |name: &&String| *name != DEFAULT_USER && configured.get(name).is_none();
        let added = self.accounts.keys().filter(is_added);
        let changed = configured.accounts.keys();
        let changed = changed.filter(|name| self.get(name) != configured.get(name));
        added.chain(changed).cloned().collect()
    }

    /// Whether the table defines a default user who is off, or needs a password.
    pub fn closes_default_user(&self) -> bool {
        self.get(DEFAULT_USER).is_some() && self.anonymous().is_none()
    }

    /// Whether some user can change users.
    pub fn has_admin(&self) -> bool {
        self.accounts()
            .any(|account| account.is_on && account.user.check_command(ADMIN_COMMAND).is_ok())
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
                self.accounts().filter(|owner| owner.accepts(Some(&hash)) && !owner.accepts(None));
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

impl PartialEq for UserTable {
    fn eq(&self, other: &Self) -> bool {
        self.accounts == other.accounts
    }
}

impl Eq for UserTable {}

impl fmt::Debug for UserTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.accounts.keys()).finish()
    }
}

impl fmt::Display for UserTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.accounts().try_for_each(|account| writeln!(f, "{account}"))
    }
}
