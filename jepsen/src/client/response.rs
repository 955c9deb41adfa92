//! Decides what a complete response proves.

use std::sync::Arc;

use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use sagedb_client::types::error::WriteOutcome;
use sagedb_client::types::http::{ErrorBody, GetBody, HEADER_INDEX, HEADER_LAG, WriteBody};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::client::{Op, Request};

#[derive(Debug)]
pub(crate) enum Outcome {
    Ok(Reply),
    /// The request had and will have no effect.
    Failed(String),
    /// The request may or may not take effect.
    Unknown(String),
    /// As `Unknown`, but the API does not allow this response.
    Invalid(String),
}

#[derive(Debug, Default)]
pub(crate) struct Reply {
    /// The group that answered, if the protocol names it.
    pub(crate) group: Option<Arc<str>>,
    /// The key's version, if it has a value; of a transaction, its index in the group's log.
    pub(crate) version: Option<u64>,
    /// Whether a deleted key had a value.
    pub(crate) existed: Option<bool>,
    /// How far the state behind a read lags at most, in milliseconds.
    pub(crate) lag_ms: Option<u64>,
    /// Whether the comparisons of a transaction did not hold.
    pub(crate) mismatch: bool,
    /// The result of each get and put.
    pub(crate) results: Vec<OpResult>,
}

#[derive(Debug)]
pub(crate) enum OpResult {
    /// The value as JSON and its version, if there is one.
    Read(Option<(String, u64)>),
    /// The key's new version.
    Written(u64),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TxnBody {
    succeeded: bool,
    results: Vec<Box<RawValue>>,
    version: u64,
}

#[derive(Deserialize)]
struct OpStatus {
    status: u16,
}

pub(super) fn interpret(
    request: &Request,
    status: StatusCode,
    headers: &HeaderMap,
    body: &[u8],
) -> Outcome {
    let text = format!("{status} {}", String::from_utf8_lossy(body));
    let Ok(error) = serde_json::from_slice::<ErrorBody>(body) else {
        return match reply(request, status.as_u16(), headers, body) {
            Ok(reply) => Outcome::Ok(reply),
            Err(reason) => Outcome::Invalid(format!("{reason}: {text}")),
        };
    };

    let is_get = matches!(request, Request::Get { .. });
    match error.outcome {
        Some(WriteOutcome::Unknown) if status == 504 && request.writes() => Outcome::Unknown(text),
        Some(WriteOutcome::NotApplied) if !is_get && may_refuse(request, status) => {
            Outcome::Failed(text)
        }
        None if is_get && may_refuse(request, status) => Outcome::Failed(text),
        _ => Outcome::Invalid(text),
    }
}

/// Whether a valid request may be refused with this status.
fn may_refuse(request: &Request, status: StatusCode) -> bool {
    match status.as_u16() {
        // A transaction reports a mismatch in its body.
        412 => matches!(request, Request::Put { .. } | Request::Delete { .. }),
        status => matches!(status, 421 | 429 | 503 | 507),
    }
}

fn reply(
    request: &Request,
    status: u16,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Reply, String> {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let position = header(&HEADER_INDEX).and_then(|position| position.rsplit_once(':'));
    let (group, _) = position.ok_or("the response names no group")?;
    let mut reply = Reply { group: Some(group.into()), ..Reply::default() };

    match request {
        Request::Get { .. } => {
            let read = read(status, body)?;
            reply.version = read.as_ref().map(|(_, version)| *version);
            reply.lag_ms = header(&HEADER_LAG).and_then(|lag| lag.parse().ok());
            reply.results = vec![OpResult::Read(read)];
        }
        Request::Command(_) => return Err("only Redis clients send commands".into()),
        Request::Put { .. } | Request::Delete { .. } => {
            let written = written(status, body)?;
            if written.existed.is_some() != matches!(request, Request::Delete { .. }) {
                return Err("only a delete says whether there was a value".into());
            }
            (reply.version, reply.existed) = (Some(written.version), written.existed);
        }
        Request::Txn(txn) => {
            let TxnBody { succeeded, results, version } = parse(body)?;
            let ops = if succeeded { &txn.then } else { &txn.otherwise };
            let positions = header(&HEADER_INDEX).unwrap_or_default().split(',');
            let mut indexes = positions.filter_map(|position| position.rsplit_once(':'));
            let is_named = indexes.any(|(_, index)| index == version.to_string());
            if status != 200 || !is_named || ops.len() != results.len() {
                return Err("the status, the index or the number of results is wrong".into());
            }
            if !succeeded && txn.compare.is_empty() {
                return Err("there was no comparison that could fail".into());
            }

            let results = ops.iter().zip(&results).map(|(op, result)| {
                let json = result.get().as_bytes();
                let OpStatus { status } = parse(json)?;
                Ok(match op {
                    Op::Get { .. } => OpResult::Read(read(status, json)?),
                    Op::Put { .. } => OpResult::Written(written(status, json)?.version),
                })
            });
            reply.results = results.collect::<Result<_, String>>()?;
            (reply.version, reply.mismatch) = (Some(version), !succeeded);
        }
    }
    Ok(reply)
}

fn read(status: u16, body: &[u8]) -> Result<Option<(String, u64)>, String> {
    let GetBody { found, value, version, .. } = parse(body)?;
    match (status, found, value, version) {
        (404, false, None, None) => Ok(None),
        (200, true, Some(value), Some(version)) => Ok(Some((value.get().into(), version))),
        _ => Err("the status and the body of a read disagree".into()),
    }
}

fn written(status: u16, body: &[u8]) -> Result<WriteBody, String> {
    let written: WriteBody = parse(body)?;
    let fine = status == 200 && written.ok && written.acks >= written.quorum;
    if fine { Ok(written) } else { Err("this acknowledges no write".into()) }
}

fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, String> {
    serde_json::from_slice(json).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use reqwest::header::HeaderValue;
    use sagedb_client::types::kv::consistency::Consistency;
    use serde_json::json;

    use super::*;
    use crate::client::{Compare, Txn};

    const PUT: &str = r#"{"ok":true,"acks":3,"quorum":2,"ts":1,"version":7}"#;
    const DELETED: &str = r#"{"ok":true,"acks":3,"quorum":2,"ts":1,"version":7,"existed":false}"#;
    const FOUND: &str = r#"{"found":true,"value":"x","version":7}"#;
    const WRITTEN: &str = r#"{"succeeded":true,"results":[{"status":200,"ok":true,"acks":3,"quorum":2,"ts":1,"version":7}],"version":17}"#;
    const LATE: &str = r#"{"succeeded":false,"results":[{"status":200,"found":true,"value":{"a":1},"ts":1,"version":7},{"status":404,"found":false}],"version":17}"#;
    const NOT_APPLIED: &str = r#"{"error":"no","code":"no","outcome":"not_applied"}"#;
    const UNKNOWN: &str = r#"{"error":"no","code":"no","outcome":"unknown"}"#;
    const REFUSED: &str = r#"{"error":"no","code":"no"}"#;

    fn get() -> Request {
        Request::get(&"k".into(), Consistency::Linearizable)
    }

    fn put() -> Request {
        Request::put(&"k".into(), "x", None)
    }

    fn delete() -> Request {
        Request::delete(&"k".into(), None)
    }

    fn transfer() -> Txn {
        let key = |key: &str| key.to_string();
        Txn {
            compare: vec![
                Compare::Version { key: key("k"), version: 6 },
                Compare::Value { key: key("l"), value: json!(1) },
            ],
            then: vec![Op::Put { key: key("k"), value: json!({"a": 2}) }],
            otherwise: vec![Op::Get { key: key("k") }, Op::Get { key: key("l") }],
        }
    }

    fn only_reads() -> Request {
        Request::Txn(Txn { then: transfer().otherwise, ..Txn::default() })
    }

    /// The first letter of the outcome.
    fn letter(request: &Request, status: u16, body: &str) -> char {
        let position = (HEADER_INDEX.clone(), HeaderValue::from_static("g1:17"));
        let status = StatusCode::from_u16(status).unwrap();
        let headers = HeaderMap::from_iter([position]);
        format!("{:?}", interpret(request, status, &headers, body.as_bytes())).remove(0)
    }

    #[test]
    fn only_504_leaves_the_outcome_of_a_write_open() {
        for write in [put(), delete(), Request::Txn(transfer())] {
            assert_eq!(letter(&write, 504, UNKNOWN), 'U');
            assert_eq!(letter(&write, 504, NOT_APPLIED), 'I');
            for status in [421, 429, 503, 507] {
                assert_eq!(letter(&write, status, NOT_APPLIED), 'F', "{status}");
                assert_eq!(letter(&write, status, UNKNOWN), 'I', "{status}");
                assert_eq!(letter(&write, status, REFUSED), 'I', "{status}");
            }
        }
        assert_eq!(letter(&put(), 412, NOT_APPLIED), 'F');
        assert_eq!(letter(&Request::Txn(transfer()), 412, NOT_APPLIED), 'I');
        assert_eq!(letter(&get(), 503, REFUSED), 'F');
        assert_eq!(letter(&only_reads(), 503, NOT_APPLIED), 'F');
        assert_eq!(
            letter(&only_reads(), 504, UNKNOWN),
            'I',
            "a read has no effect to be unsure of"
        );
    }

    #[test]
    fn a_body_matches_its_request_and_its_status() {
        let late = LATE.replace("false,\"results", "true,\"results");
        let fine = [
            (get(), 200, FOUND),
            (get(), 404, GetBody::NOT_FOUND),
            (put(), 200, PUT),
            (delete(), 200, DELETED),
            (Request::Txn(transfer()), 200, WRITTEN),
            (Request::Txn(transfer()), 200, LATE),
            (only_reads(), 200, &late),
        ];
        for (request, status, body) in &fine {
            assert_eq!(letter(request, *status, body), 'O', "{body}");
            for other in [201, 302, 400, 405, 413, 500, 502, 504] {
                assert_eq!(letter(request, other, body), 'I', "{other} {body}");
            }
            for other in ["", "{}", "<html>", NOT_APPLIED] {
                assert_eq!(letter(request, 200, other), 'I', "{other}");
            }
        }
        let txn = Request::Txn(transfer());
        let invalid = [
            (get(), 404, FOUND.to_string()),
            (get(), 200, GetBody::NOT_FOUND.into()),
            (put(), 200, DELETED.into()),
            (delete(), 200, PUT.into()),
            (put(), 200, PUT.replace("acks\":3", "acks\":1")),
            (only_reads(), 200, LATE.into()),
            (txn.clone(), 200, late.clone()),
            (txn.clone(), 200, WRITTEN.replace("version\":17", "version\":18")),
            (txn.clone(), 200, WRITTEN.replace("status\":200", "status\":503")),
            (txn, 200, LATE.replace("status\":404", "status\":200")),
        ];
        for (request, status, body) in invalid {
            assert_eq!(letter(&request, status, &body), 'I', "{body}");
        }
    }

    #[test]
    fn a_transaction_is_sent_as_the_api_has_it() {
        assert_eq!(
            serde_json::to_value(transfer()).unwrap(),
            json!({
                "if": [{"key": "k", "version": 6}, {"key": "l", "value": 1}],
                "then": [{"op": "put", "key": "k", "value": {"a": 2}}],
                "else": [{"op": "get", "key": "k"}, {"op": "get", "key": "l"}],
            })
        );
    }
}
