//! A user with passwords: the rules of `ACL SETUSER`, and a line of `ACL LIST`.

use std::fmt;
use std::sync::Arc;

use subtle::ConstantTimeEq;

use crate::selector::{SYNTAX, Selector};
use crate::user::{RULES_BYTES_MAX, User, sha256};

/// The user of clients that don't log in.
pub const DEFAULT_USER: &str = "default";

/// A user, and how to log in.
#[derive(Clone, PartialEq, Eq)]
pub struct Account {
    /// The name and the rights.
    pub user: Arc<User>,
    pub(super) is_on: bool,
    /// `nopass`
    pub(super) accepts_any_password: bool,
    /// SHA-256, in hex digits, the newest last.
    pub passwords: Vec<String>,
}

/// An authenticated client.
#[derive(Clone)]
pub struct Login {
    /// The version of the account that the client last saw.
    pub account: Arc<Account>,
    /// The hash of the password that it has sent.
    pub(super) password: Option<Arc<str>>,
    /// Whether there is a [`Login::user`]. Each command asks that several times.
    has_user: bool,
}

impl Account {
    /// A user who is off, and has no rights.
    pub(super) fn new(name: &str) -> Result<Self, String> {
        if name.is_empty() || name.contains(|letter: char| letter.is_whitespace() || letter == '\0')
        {
            return Err("Usernames can't contain spaces or null characters, or be empty".into());
        }
        let user = Arc::new(User::new(name.into(), vec![Selector::default()]));
        Ok(Self { user, is_on: false, accepts_any_password: false, passwords: Vec::new() })
    }

    /// Whether a login needs the right password, unlike with `nopass`.
    pub fn requires_password(&self) -> bool {
        !self.accepts_any_password
    }

    /// The account after these rules. The error names the first invalid one.
    pub(super) fn with(&self, rules: &[impl AsRef<[u8]>]) -> Result<Self, String> {
        let too_long = || format!("the rules of a user can have at most {RULES_BYTES_MAX} bytes");
        if rules.iter().map(|rule| rule.as_ref().len() + 1).sum::<usize>() > RULES_BYTES_MAX {
            return Err(too_long());
        }

        let mut account = self.clone();
        let mut selectors = self.user.selectors.clone();
        let mut rules = rules.iter().map(AsRef::as_ref);
        while let Some(first) = rules.next() {
            // A selector in parentheses may span several arguments.
            let mut rule = first.to_vec();
            while rule.starts_with(b"(") && !rule.ends_with(b")") {
                let text = "Unmatched parenthesis in acl selector starting at";
                let next =
                    rules.next().ok_or_else(|| format!("{text} '{}'.", first.escape_ascii()))?;
                rule.push(b' ');
                rule.extend(next);
            }

            account.apply(&rule, &mut selectors).map_err(|reason| {
                // The error must not repeat a password.
                let shown = if rule.starts_with(b"<") { b"<..." } else { &rule[..] };
                format!("Error in ACL SETUSER modifier '{}': {reason}", shown.escape_ascii())
            })?;
        }

        account.user = Arc::new(User::new(self.user.name.clone(), selectors));
        if account.to_string().len() > RULES_BYTES_MAX { Err(too_long()) } else { Ok(account) }
    }

    fn apply(&mut self, rule: &[u8], selectors: &mut Vec<Selector>) -> Result<(), &'static str> {
        let text = |bytes| str::from_utf8(bytes).map_err(|_| "Rules must be UTF-8");
        match &rule.to_ascii_lowercase()[..] {
            b"on" => self.is_on = true,
            b"off" => self.is_on = false,
            b"nopass" => self.reset_passwords(true),
            b"resetpass" => self.reset_passwords(false),
            b"reset" => {
                self.is_on = false;
                self.reset_passwords(false);
                *selectors = vec![Selector::default()];
            }
            b"clearselectors" => selectors.truncate(1),
            b"" | b"sanitize-payload" => {}
            b"skip-sanitize-payload" => return Err("SageDB always checks the payload of RESTORE"),
            _ => match rule {
                [b'>', password @ ..] => self.add_password(sha256(password)),
                [b'<', password @ ..] => self.remove_password(&sha256(password))?,
                [b'#', hash @ ..] => self.add_password(checked_hash(text(hash)?)?.into()),
                [b'!', hash @ ..] => self.remove_password(checked_hash(text(hash)?)?)?,
                [b'(', rules @ .., b')'] => {
                    // In a line of rules, such a one would end its selector early.
                    if rules.split(u8::is_ascii_whitespace).any(|rule| rule.ends_with(b")")) {
                        return Err(SYNTAX);
                    }
                    selectors.push(Selector::parse(text(rules)?)?);
                }
                _ => selectors[0].apply(text(rule)?)?,
            },
        }
        Ok(())
    }

    fn reset_passwords(&mut self, accepts_any: bool) {
        self.accepts_any_password = accepts_any;
        self.passwords.clear();
    }

    fn add_password(&mut self, hash: String) {
        self.accepts_any_password = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    fn remove_password(&mut self, hash: &str) -> Result<(), &'static str> {
        let at = self.passwords.iter().position(|known| known == hash);
        let at = at.ok_or("The password you are trying to remove from the user does not exist")?;
        self.passwords.remove(at);
        Ok(())
    }

    /// Whether the user can log in with the password that has this hash, or without any.
    pub(super) fn accepts(&self, hash: Option<&str>) -> bool {
        self.is_on && self.has_password(hash)
    }

    fn has_password(&self, hash: Option<&str>) -> bool {
        let hash = hash.unwrap_or_default().as_bytes();
        self.accepts_any_password
            || self.passwords.iter().any(|known| known.as_bytes().ct_eq(hash).into())
    }

    /// The flags, as `ACL GETUSER` lists them.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> {
        let state = if self.is_on { "on" } else { "off" };
        let nopass = self.accepts_any_password.then_some("nopass");
        [state].into_iter().chain(nopass).chain(["sanitize-payload"])
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user {}", self.user.name)?;
        self.flags().try_for_each(|flag| write!(f, " {flag}"))?;
        self.passwords.iter().try_for_each(|hash| write!(f, " #{hash}"))?;
        write!(f, " {}", self.user.selectors[0])?;
        self.user.selectors[1..].iter().try_for_each(|selector| write!(f, " ({selector})"))
    }
}

impl Login {
    pub(super) fn new(account: Arc<Account>, password: Option<Arc<str>>) -> Self {
        let has_user = account.user.name != DEFAULT_USER || !account.user.is_unrestricted();
        Self { account, password, has_user }
    }

    /// The user whose rights and quotas apply. A default user who may do everything has none.
    pub fn user(&self) -> Option<&Arc<User>> {
        if self.has_user { Some(&self.account.user) } else { None }
    }

    /// The same login with a newer version of its account.
    #[must_use]
    pub fn with(&self, account: &Arc<Account>) -> Self {
        Self::new(Arc::clone(account), self.password.clone())
    }

    /// Whether a change of the account has switched it off, or removed the client's password.
    pub(super) fn is_revoked_by(&self, new: &Account) -> bool {
        let password = self.password.as_deref();
        let is_removed = if self.account.has_password(password) {
            !new.has_password(password)
        } else {
            // The client has replaced its own password, and may know any of the new ones.
            self.account.passwords.iter().any(|hash| !new.has_password(Some(hash)))
        };
        is_removed || self.account.is_on && !new.is_on
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.account.user.fmt(f)
    }
}

/// Whether a rule sets or removes passwords.
pub(super) fn is_password_rule(rule: &[u8]) -> bool {
    matches!(
        &rule.to_ascii_lowercase()[..],
        b"nopass" | b"resetpass" | b"reset" | [b'>' | b'<' | b'#' | b'!', ..]
    )
}

fn checked_hash(hash: &str) -> Result<&str, &'static str> {
    if hash.len() == 64 && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return Ok(hash);
    }
    Err(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters",
    )
}
