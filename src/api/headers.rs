//! Request headers, strictly parsed: conditions, positions and content types.

use axum::extract::Request;
use axum::http::header::{
    ACCEPT, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH,
    IF_UNMODIFIED_SINCE, TRANSFER_ENCODING,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use hyper::body::Body as _;
use sagedb_base::limits::{CONDITION_VERSIONS_MAX, MIN_INDEXES_MAX};
use sagedb_openapi::operations::{ApiOperation, Content};
use sagedb_types::error::Error;
use sagedb_types::http::{
    CONTENT_BYTES, CONTENT_JSON, HEADER_IDEMPOTENCY_KEY, HEADER_MIN_INDEX, HEADER_REQUEST_ID,
    HEADER_TRACEPARENT, version_of_tag,
};
use sagedb_types::ids::RequestId;
use sagedb_types::item::Version;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::write::Condition;
use sagedb_types::value::ValueKind;

use crate::api::error::invalid;

/// Headers that change what a request means.
static CONDITIONS: [&HeaderName; 6] = [
    &IF_MATCH,
    &IF_NONE_MATCH,
    &IF_UNMODIFIED_SINCE,
    // A partial upload would replace the whole value.
    &CONTENT_RANGE,
    &HEADER_IDEMPOTENCY_KEY,
    &HEADER_MIN_INDEX,
];

/// Refuses what the operation does not support: ignoring it would change what the client means.
pub(super) fn refuse_unsupported(request: &Request, operation: &ApiOperation) -> Result<(), Error> {
    let has_body = request.method() == Method::POST && request.body().size_hint().lower() > 0;
    if has_body && operation.body == Content::None {
        let reason = "this request takes no body; its parameters belong in the URL";
        return Err(Error::BadRequest(reason.into()));
    }

    if !operation.is_on_keys() {
        return Ok(());
    }
    let is_listed =
        |name: &str| operation.headers.iter().any(|listed| listed.eq_ignore_ascii_case(name));
    for (name, value) in request.headers() {
        if CONDITIONS.contains(&name) && !is_listed(name.as_str()) {
            return Err(invalid(name.as_str(), "not supported by this request"));
        }

        let has_coding = |coding: &str| value.as_bytes().eq_ignore_ascii_case(coding.as_bytes());
        let is_encoded = (name == CONTENT_ENCODING && !has_coding("identity"))
            || (name == TRANSFER_ENCODING && !has_coding("chunked"));
        if is_encoded {
            let reason = format!("{name} is not supported; send the body unencoded");
            return Err(Error::UnsupportedMediaType(reason));
        }
    }
    Ok(())
}

/// The condition of a write: `If-Match` with versions or `*`, or `If-None-Match: *`.
pub(super) fn condition(headers: &HeaderMap) -> Result<Option<Condition>, Error> {
    match (versions(headers, &IF_MATCH)?, single(headers, &IF_NONE_MATCH)?) {
        (condition, None) => Ok(condition),
        (None, Some("*")) => Ok(Some(Condition::Absent)),
        (None, Some(_)) => Err(invalid(IF_NONE_MATCH.as_str(), "only * is accepted on writes")),
        (Some(_), Some(_)) => {
            Err(invalid(IF_MATCH.as_str(), "can't be combined with if-none-match"))
        }
    }
}

/// The versions that the client of a read already has. If one is current, the response is `304`.
pub(super) fn if_none_match(headers: &HeaderMap) -> Result<Option<Condition>, Error> {
    versions(headers, &IF_NONE_MATCH)
}

/// The id that the client gave the request, in `X-Request-Id` or `traceparent`. Other systems set
/// these headers, too, so values that can't be logged are ignored.
pub(super) fn request_id(headers: &HeaderMap) -> Option<RequestId> {
    let text = |name: &HeaderName| headers.get(name)?.to_str().ok();
    let own = text(&HEADER_REQUEST_ID).and_then(RequestId::new);
    own.or_else(|| text(&HEADER_TRACEPARENT).and_then(RequestId::of_traceparent))
}

/// `*`, or entity tags: `"17", W/"18"` (RFC 9110 §8.8.3, §13.1). A version names one value, so a
/// write may use a weak tag, too. A tag without a version matches nothing.
fn versions(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Condition>, Error> {
    let lines = headers.get_all(name).iter().map(HeaderValue::as_bytes);
    let lines: Vec<_> = lines.map(String::from_utf8_lossy).collect();
    if lines.is_empty() {
        return Ok(None);
    }

    let text = lines.join(",");
    if text.trim() == "*" {
        return Ok(Some(Condition::Present));
    }

    // Tags may contain commas, but no quotes. So after a split at the quotes, separators and tags
    // alternate: `"17", W/"18"` becomes ["", "17", ", W/", "18", ""].
    let parts: Vec<&str> = text.split('"').collect();
    let is_separator = |part: &&str| matches!(part.trim_matches([' ', '\t', ',']), "" | "W/");
    let has_paired_quotes = parts.len() >= 3 && !parts.len().is_multiple_of(2);
    if !has_paired_quotes || !parts.iter().step_by(2).all(is_separator) {
        return Err(invalid(name.as_str(), "expected versions such as \"17\", \"18\", or *"));
    }

    let tags = parts.into_iter().skip(1).step_by(2);
    let versions: Vec<Version> = tags.filter_map(version_of_tag).collect();
    if versions.len() > CONDITION_VERSIONS_MAX {
        return Err(invalid(name.as_str(), "too many versions"));
    }
    Ok(Some(Condition::Version(versions)))
}

/// The positions that the state behind a read must have reached.
pub(super) fn min_indexes(headers: &HeaderMap) -> Result<Vec<GroupIndex>, Error> {
    match single(headers, &HEADER_MIN_INDEX)? {
        Some(text) => positions(HEADER_MIN_INDEX.as_str(), text, MIN_INDEXES_MAX),
        None => Ok(Vec::new()),
    }
}

/// Positions as in `X-Sage-Index`: `<shard>:<index>`, separated by commas, at most `max`.
pub(super) fn positions(name: &str, text: &str, max: usize) -> Result<Vec<GroupIndex>, Error> {
    let mut positions: Vec<GroupIndex> = Vec::new();
    for position in text.split(',') {
        let expected = |_| invalid(name, "expected <shard>:<index>, separated by commas");
        let position: GroupIndex = position.trim().parse().map_err(expected)?;

        if positions.len() >= max {
            return Err(invalid(name, "too many positions"));
        }
        if positions.iter().any(|earlier| earlier.group == position.group) {
            return Err(invalid(name, "two positions of one shard"));
        }
        positions.push(position);
    }
    Ok(positions)
}

/// The value of a header that may be given once.
pub(super) fn single<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a str>, Error> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(invalid(name.as_str(), "given more than once"));
    }
    let text = value.to_str().map_err(|_| invalid(name.as_str(), "not plain text"))?;
    Ok(Some(text.trim()))
}

/// The kind of a value, from its content type.
pub(super) fn value_kind(headers: &HeaderMap) -> Result<ValueKind, Error> {
    let content_type = headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    let content_type = String::from_utf8_lossy(content_type).to_ascii_lowercase();
    let mut parts = content_type.split(';').map(str::trim);
    let essence = parts.next().unwrap_or_default();
    if essence == CONTENT_BYTES {
        return Ok(ValueKind::Bytes);
    }

    if essence.starts_with("multipart/") {
        let reason = "a form with files can't be stored; send only the file, as curl does with \
                      --data-binary @file";
        return Err(Error::UnsupportedMediaType(reason.into()));
    }

    let charset = parts.find_map(|part| part.strip_prefix("charset=")).unwrap_or("utf-8");
    if !["utf-8", "utf8", "us-ascii"].contains(&charset.trim_matches('"')) {
        let reason = format!(
            "text in {charset} can't be stored; send it as UTF-8, or as application/octet-stream"
        );
        return Err(Error::UnsupportedMediaType(reason));
    }

    Ok(if essence == CONTENT_JSON { ValueKind::Json } else { ValueKind::Text })
}

/// Whether the client prefers a web page to JSON (RFC 9110 §12.5.1). Browsers name `text/html`,
/// while `curl` and programs mostly accept anything.
pub(super) fn prefers_page(headers: &HeaderMap) -> bool {
    let html = accepted_quality(headers, "text/html");
    html > 0.0 && html >= accepted_quality(headers, "application/json")
}

/// The highest quality that `Accept` gives a media type, such as 0.9 for `text/html;q=0.9`.
/// Returns 0 if the header doesn't name the type. Wildcards don't count.
fn accepted_quality(headers: &HeaderMap, media_type: &str) -> f32 {
    let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut highest: f32 = 0.0;
    for range in values.flat_map(|value| value.split(',')) {
        let mut parts = range.split(';').map(str::trim);
        if !parts.next().unwrap_or_default().eq_ignore_ascii_case(media_type) {
            continue;
        }

        let quality = parts.find_map(|part| part.strip_prefix("q=")).unwrap_or("1");
        if let Ok(quality) = quality.parse::<f32>() {
            highest = highest.max(quality);
        }
    }
    highest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browsers_get_a_page_and_programs_get_json() {
        let browser = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";
        let cases = [
            (browser, true),
            ("TEXT/HTML", true),
            ("application/json;q=0.5, text/html; q=0.6", true),
            ("application/json, text/html;q=0.9", false),
            ("text/html;q=0", false),
            ("text/html;q=x", false),
            ("*/*", false),
            ("application/json", false),
            ("", false),
        ];
        for (accept, page) in cases {
            let accept_header = (ACCEPT, accept.parse().expect("a header"));
            assert_eq!(prefers_page(&HeaderMap::from_iter([accept_header])), page, "{accept}");
        }
        assert!(!prefers_page(&HeaderMap::new()));
    }

    #[test]
    fn a_content_type_without_a_kind_of_its_own_is_text_in_utf8() {
        let kind = |text: &str| {
            let content_type = (CONTENT_TYPE, text.parse().expect("a header"));
            value_kind(&HeaderMap::from_iter([content_type])).ok()
        };
        for (content_type, expected) in [
            ("Application/JSON; charset=utf-8", Some(ValueKind::Json)),
            ("application/json;charset=UTF-16", None),
            ("application/octet-stream; charset=binary", Some(ValueKind::Bytes)),
            ("application/json-seq", Some(ValueKind::Text)),
            ("application/x-www-form-urlencoded", Some(ValueKind::Text)),
            ("text/plain; format=flowed; charset=\"UTF-8\"", Some(ValueKind::Text)),
            ("text/plain; charset=utf-16le", None),
            ("text/plain; charset=ISO-8859-1", None),
            ("multipart/form-data; boundary=x", None),
            ("", Some(ValueKind::Text)),
        ] {
            assert_eq!(kind(content_type), expected, "{content_type}");
        }
        assert_eq!(value_kind(&HeaderMap::new()), Ok(ValueKind::Text));
    }

    #[test]
    fn tags_are_found_in_every_form_that_proxies_give_them() {
        let parse = |lines: &[&str]| {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append(IF_MATCH, line.parse().expect("a header"));
            }
            versions(&headers, &IF_MATCH)
        };
        let cases: [(&[&str], &[Version]); 12] = [
            (&[r#""17""#], &[17]),
            (&[r#"W/"17""#], &[17]),
            (&[r#""17-gzip""#], &[17]),
            (&[r#"W/"17--gzip""#], &[17]),
            (&[r#""17;br""#], &[17]),
            (&[r#""17", ,W/"18-zstd" ,"x""#], &[17, 18]),
            (&[r#""17""#, r#""18""#], &[17, 18]),
            // An application between client and server may have tags of its own.
            (&[r#""17-Qk3vLs0Zr7""#], &[]),
            (&[r#""5d8c72a5edda8d""#], &[]),
            (&[r#""a,b", """#], &[]),
            (&[r#""-1", "+1", "1.0""#], &[]),
            (&[r#""99999999999999999999""#], &[]),
        ];
        for (lines, expected) in cases {
            assert_eq!(parse(lines), Ok(Some(Condition::Version(expected.into()))), "{lines:?}");
        }
        assert_eq!(parse(&[]), Ok(None));
        assert_eq!(parse(&["*"]), Ok(Some(Condition::Present)));
        for bad in ["", "17", r#""17"#, r#"17""#, "'17'", r#""17" or "18""#, r#"*, "17""#] {
            assert!(parse(&[bad]).is_err(), "{bad}");
        }
        assert!(parse(&[&vec![r#""1""#; CONDITION_VERSIONS_MAX + 1].join(",")]).is_err());
    }
}
