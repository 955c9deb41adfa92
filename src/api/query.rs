//! Query parameters, strictly parsed.
//!
//! Unknown, repeated and malformed parameters are refused by name, because ignoring a misspelt
//! `consistency` would break a promise. Percent escapes must be complete and decode to UTF-8; `+`
//! is a space, as in forms.

use std::borrow::Cow;
use std::str::FromStr;
use std::time::Duration;

use axum::extract::Request;
use keyspace::redis::names;
use sagedb_base::limits::{REQUEST_TIMEOUT_MAX, TTL_MAX, WATCH_FILTERS_MAX};
use sagedb_openapi::operations::ApiOperation;
use sagedb_protocol::watch::Filter;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Cursor;
use sagedb_types::kv::write::{Merge, MoveId};
use sagedb_types::timeouts::slow_disks::request_timeout;
use sagedb_types::units::parse_duration;

use crate::api::error::invalid;
use crate::api::headers::refuse_unsupported;

/// A request that its operation accepts.
#[derive(Debug)]
pub(super) struct ApiCall {
    pub(super) query: QueryParams,
    pub(super) request: Request,
}

impl ApiCall {
    /// Parses the query. Refuses parameters and headers that the operation does not accept.
    pub(super) fn of(request: Request, operation: &ApiOperation) -> Result<Self, Error> {
        let ApiOperation { query, repeatable, .. } = operation;
        let query =
            QueryParams::parse(request.uri().query().unwrap_or_default(), query, repeatable)?;
        refuse_unsupported(&request, operation)?;
        Ok(Self { query, request })
    }
}

/// The query parameters of one request.
#[derive(Debug)]
pub(super) struct QueryParams {
    parameters: Vec<(&'static str, String)>,
    /// The request's deadline, from its `timeout`.
    pub(super) deadline: Deadline,
}

impl QueryParams {
    fn parse(query: &str, accepted: &[&'static str], repeatable: &[&str]) -> Result<Self, Error> {
        let mut parameters: Vec<(&str, String)> = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name, "the name of a parameter")?;
            let Some(&name) = accepted.iter().find(|known| **known == name) else {
                let accepted = accepted.join(", ");
                return Err(invalid(&name, format!("unknown; accepted here: {accepted}")));
            };

            let is_given = parameters.iter().any(|(earlier, _)| *earlier == name);
            if is_given && !repeatable.contains(&name) {
                return Err(invalid(name, "given more than once"));
            }
            parameters.push((name, decode(value, name)?.into_owned()));
        }

        // A `timeout` is a fixed deadline. The default deadline doesn't count slow transfers.
        let mut query = Self { parameters, deadline: Deadline::sliding(request_timeout()) };
        if let Some(timeout) = query.duration("timeout", REQUEST_TIMEOUT_MAX)? {
            query.deadline = Deadline::after(timeout);
        }
        Ok(query)
    }

    /// The `key`, which is required.
    pub(super) fn key(&self) -> Result<Key, Error> {
        Ok(Key::new(self.text("key").ok_or(Error::MissingKey)?)?)
    }

    /// The `ttl` of a new value, in milliseconds.
    pub(super) fn ttl_ms(&self) -> Result<Option<u64>, Error> {
        let ttl = self.duration("ttl", TTL_MAX)?;
        Ok(ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)))
    }

    /// The `ttl` that an existing value gets. It is required; `none` means forever.
    pub(super) fn new_ttl_ms(&self) -> Result<Option<u64>, Error> {
        match self.text("ttl") {
            None => Err(invalid("ttl", "required; a duration, or none for no limit")),
            Some("none") => Ok(None),
            Some(_) => self.ttl_ms(),
        }
    }

    /// The `last` period.
    pub(super) fn last(&self) -> Result<Option<Duration>, Error> {
        self.duration("last", TTL_MAX)
    }

    fn duration(&self, name: &str, max: Duration) -> Result<Option<Duration>, Error> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let duration = parse_duration(text).map_err(|error| invalid(name, error.to_string()))?;

        if duration.is_zero() || duration > max {
            let seconds = max.as_secs();
            let days = max.as_secs() / (24 * 60 * 60);
            let max = if days > 0 { format!("{days}d") } else { format!("{seconds}s") };
            return Err(invalid(name, format!("out of range; more than 0, at most {max}")));
        }
        Ok(Some(duration))
    }

    /// A number, if the parameter is given.
    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Error> {
        self.text(name).map(|text| parse_number(name, text)).transpose()
    }

    /// What `by` adds to a counter, 1 by default. Clients with floating-point numbers send `5.0`.
    pub(super) fn increment(&self) -> Result<i64, Error> {
        let Some(text) = self.text("by") else { return Ok(1) };
        parse_number("by", text.strip_suffix(".0").unwrap_or(text))
    }

    /// The Redis database in `db`, 0 by default.
    pub(super) fn database(&self) -> Result<u8, Error> {
        let database = self.number("db")?.unwrap_or(0);
        if database >= names::DATABASES {
            return Err(invalid("db", "out of range; 0 to 15"));
        }
        Ok(database)
    }

    /// The `consistency` of a read.
    pub(super) fn consistency(&self) -> Result<Consistency, Error> {
        match self.text("consistency") {
            None | Some("linearizable") => Ok(Consistency::Linearizable),
            Some("stale") => Ok(Consistency::Stale),
            Some(_) => Err(invalid("consistency", "must be linearizable or stale")),
        }
    }

    /// Which value wins if a key already has one.
    pub(super) fn merge(&self) -> Result<Merge, Error> {
        if let Some(moving) = self.text("move") {
            let moving = MoveId::parse(moving).ok_or_else(|| invalid("move", "not a move"))?;
            return Ok(Merge::Lost(moving));
        }

        match self.text("merge") {
            None | Some("cluster") => Ok(Merge::Cluster),
            Some("file") => Ok(Merge::File),
            Some("newest") => Ok(Merge::Newest),
            Some(_) => Err(invalid("merge", "must be cluster, file or newest")),
        }
    }

    /// A flag, `false` by default.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Error> {
        match self.text(name) {
            None => Ok(false),
            // `?raw` may be meant as true, but `?all=$UNSET` must not delete all keys.
            Some("") => Err(invalid(name, "needs a value; true or false")),
            // Python writes `True`.
            Some(text) if text.eq_ignore_ascii_case("true") => Ok(true),
            Some(text) if text.eq_ignore_ascii_case("false") => Ok(false),
            Some(_) => Err(invalid(name, "must be true or false")),
        }
    }

    /// A key or prefix that bounds a span. Empty text sets no bound.
    pub(super) fn bound(&self, name: &str) -> Result<&str, Error> {
        check_bound(self.text(name).unwrap_or_default())
    }

    /// The watched keys.
    pub(super) fn filters(&self) -> Result<Vec<Filter>, Error> {
        let mut filters = Vec::new();
        for (name, text) in &self.parameters {
            match *name {
                "key" => filters.push(Filter::Key(Key::new(text)?)),
                "prefix" => filters.push(Filter::Prefix(check_bound(text)?.to_owned())),
                _ => {}
            }
        }

        if filters.is_empty() {
            return Err(invalid("prefix", "required, unless there is a key; empty for all keys"));
        }
        if filters.len() > WATCH_FILTERS_MAX {
            let most = format!("at most {WATCH_FILTERS_MAX} keys and prefixes in one watch");
            return Err(invalid("key", most));
        }
        Ok(filters)
    }

    /// The last key of the previous page, from its `cursor`. `hash` identifies the query.
    pub(super) fn cursor(&self, hash: u64) -> Result<Option<Key>, Error> {
        let text = self.text("cursor").unwrap_or_default();
        if text.is_empty() {
            return Ok(None);
        }

        match Cursor::parse(text.as_bytes(), hash) {
            Some(last) => Ok(Some(last)),
            None => Err(invalid("cursor", "not returned by this query")),
        }
    }

    /// Whether a parameter is present, even if it is empty.
    pub(super) fn has(&self, name: &str) -> bool {
        self.text(name).is_some()
    }

    /// All values of a repeatable parameter.
    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        let matching = self.parameters.iter().filter(|(given, _)| *given == name);
        matching.map(|(_, value)| value.as_str()).collect()
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.parameters.iter().find(|(given, _)| *given == name).map(|(_, value)| &value[..])
    }
}

fn parse_number<T: FromStr>(name: &str, text: &str) -> Result<T, Error> {
    // `+1` may have been meant as ` 1`.
    match text.parse() {
        Ok(number) if !text.starts_with('+') => Ok(number),
        _ => Err(invalid(name, "not an integer, or out of range")),
    }
}

fn check_bound(text: &str) -> Result<&str, Error> {
    Key::check_length(text.as_bytes())?;
    Ok(text)
}

/// Undoes form encoding: `%41` is `A`, `+` is a space. `what` names the text in errors.
fn decode<'a>(text: &'a str, what: &str) -> Result<Cow<'a, str>, Error> {
    if !text.contains(['%', '+']) {
        return Ok(text.into());
    }

    let hex = |digit: Option<u8>| {
        let value = digit.and_then(|digit| char::from(digit).to_digit(16));
        let value = value.and_then(|value| u8::try_from(value).ok());
        value.ok_or_else(|| Error::BadRequest("% without two hex digits; write %25".into()))
    };

    let mut bytes = text.bytes();
    let mut decoded = Vec::with_capacity(text.len());
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'+' => b' ',
            b'%' => hex(bytes.next())? << 4 | hex(bytes.next())?,
            other => other,
        });
    }

    let decoded = String::from_utf8(decoded);
    let text = decoded.map_err(|_| Error::InvalidUtf8(format!("{what} is not valid UTF-8")))?;
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ACCEPTED: &[&str] = &["key", "timeout", "consistency", "raw", "ttl", "by"];

    fn parse(query: &str) -> Result<QueryParams, Error> {
        QueryParams::parse(query, ACCEPTED, &[])
    }

    fn key(query: &str) -> Result<String, Error> {
        parse(query)?.key().map(|key| key.to_string())
    }

    #[test]
    fn a_time_to_live_is_bounded() {
        let ttl = |text: &str| {
            let text = format!("ttl={text}");
            let query = parse(&text).expect("known");
            (query.ttl_ms().ok(), query.new_ttl_ms().ok())
        };
        for (text, ttl_ms) in [("1ms", 1), ("30s", 30_000), ("365d", 31_536_000_000)] {
            assert_eq!(ttl(text), (Some(Some(ttl_ms)), Some(Some(ttl_ms))));
        }
        for bad in ["0s", "366d", "8761h", "30", "", "-1s", "1w", "99999999999999999999d"] {
            assert_eq!(ttl(bad), (None, None), "{bad}");
        }
        assert_eq!(ttl("none"), (None, Some(None)));
        let missing = parse("").expect("known");
        assert!(missing.ttl_ms() == Ok(None) && missing.new_ttl_ms().is_err());
    }

    proptest! {
        #[test]
        fn every_key_survives_full_escaping(text in "\\PC{1,50}") {
            let escaped: Vec<_> = text.bytes().map(|byte| format!("%{byte:02x}")).collect();
            prop_assert_eq!(key(&format!("key={}", escaped.concat())), Ok(text));
        }

        #[test]
        fn no_query_panics(query in "[ -~]{0,60}") {
            if let Ok(query) = parse(&query) {
                drop((query.key(), query.consistency(), query.flag("raw"), query.new_ttl_ms()));
            }
        }
    }
}
