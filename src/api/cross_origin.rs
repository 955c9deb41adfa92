//! Refuses requests of web pages from other sites.
//!
//! **Writes** (cross-site request forgery). Browsers let any page send simple requests to any
//! address, including 127.0.0.1. The page can't read the response, but the write would take effect
//! (CVE-2018-1098 in etcd). Browsers name the sender in `Sec-Fetch-Site` (W3C Fetch Metadata),
//! older ones only in `Origin` (RFC 6454 §7). Other clients send neither and are not affected.
//!
//! **All requests to a server that is open to its machine** (DNS rebinding). A page can have its
//! own host name point to 127.0.0.1. To the browser, the server is then the page's site. But the
//! request still names that host.

use axum::http::header::{HOST, ORIGIN};
use axum::http::{HeaderMap, Method, Request, StatusCode, Uri};
use axum::response::Response;
use sagedb_types::code::Code;
use sagedb_types::error::WriteOutcome;
use sagedb_types::http::{PATH_HEALTH, PATH_READY};

use crate::api::error::{RequestAccess, error_body, refuse};
use crate::api::headers::single;
use crate::api::response::json;

/// Returns a refusal if the request may come from a page of another site, or has two `Host`
/// headers. With `is_local`, the request must name an IP address or `localhost`. Servers call this
/// before the router.
pub(crate) fn refuse_page<B>(request: &Request<B>, is_local: bool) -> Option<Response> {
    if let Err(error) = single(request.headers(), &HOST) {
        return Some(refuse(error, RequestAccess::of(request.method())));
    }

    let error = if is_cross_origin(request.method(), request.headers()) {
        "web pages of other sites can't write here; send the request from a server, or from a page \
         with the same host and port"
    } else if is_local && !is_health_check(request.uri()) && !names_machine(request.headers()) {
        "this server has no users, so it must be addressed as localhost or by an IP address; \
         otherwise a web page could reach it (sage node --insecure allows any name)"
    } else {
        return None;
    };

    let outcome = if request.method().is_safe() { None } else { Some(WriteOutcome::NotApplied) };
    let body = error_body(Code::CrossOrigin.as_str(), error, outcome);
    Some(json(StatusCode::FORBIDDEN, &body))
}

/// Whether this is a load balancer's health check, which may use any host name.
fn is_health_check(uri: &Uri) -> bool {
    [PATH_HEALTH, PATH_READY].iter().any(|path| uri.path().ends_with(path))
}

/// Whether `Host` is an IP address or `localhost`. Browsers always send it.
fn names_machine(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(HOST) else { return true };

    // To browsers, a host of digits and dots is an address (URL Standard, section 3.5).
    let is_in_ipv4 = |byte: &u8| matches!(byte, b'0'..=b'9' | b'.' | b':');
    let is_address = host.as_bytes().starts_with(b"[") || host.as_bytes().iter().all(is_in_ipv4);
    if is_address {
        return true;
    }

    let Ok(host) = host.to_str() else { return false };
    let name = host.split(':').next().unwrap_or_default().to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost")
}

/// Whether a browser has sent this request as a write from a page of another origin.
fn is_cross_origin(method: &Method, headers: &HeaderMap) -> bool {
    if method.is_safe() {
        return false;
    }

    if let Some(site) = headers.get("sec-fetch-site") {
        // `none`: the user typed the address.
        return site != "same-origin" && site != "none";
    }

    // Older browsers send only `Origin`, whose host and port must be those in `Host`.
    let Some(origin) = headers.get(ORIGIN) else { return false };
    let authority = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    match (authority, host) {
        (Some((_scheme, from)), Some(host)) => !from.eq_ignore_ascii_case(host),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn a_server_without_users_has_no_name_on_the_internet() {
        for (host, is_local) in [
            ("127.0.0.1:4000", true),
            ("[::1]:4000", true),
            ("localhost:4000", true),
            ("LocalHost", true),
            ("db.LOCALHOST:1", true),
            ("devbox:4000", false),
            ("rebound.example:4000", false),
            ("rebound.example", false),
            ("rebound.example.:4000", false),
            ("127.0.0.1.example", false),
            ("com.:4000", false),
        ] {
            let headers = HeaderMap::from_iter([(HOST, HeaderValue::from_static(host))]);
            assert_eq!(names_machine(&headers), is_local, "{host}");
        }
        assert!(names_machine(&HeaderMap::new()));
    }

    #[test]
    fn only_writes_from_other_sites_are_refused() {
        let host = ("host", "127.0.0.1:4000");
        let cases: &[(&[(&str, &str)], bool)] = &[
            (&[host], false),
            (&[host, ("origin", "http://127.0.0.1:4000")], false),
            (&[host, ("origin", "http://evil.example")], true),
            (&[host, ("origin", "http://127.0.0.1:3000")], true),
            (&[host, ("origin", "null")], true),
            (&[host, ("origin", "")], true),
            (&[("origin", "http://a")], true),
            (&[host, ("sec-fetch-site", "same-origin"), ("origin", "https://a.proxy")], false),
            (&[host, ("sec-fetch-site", "none")], false),
            (&[host, ("sec-fetch-site", "same-site")], true),
            (&[host, ("sec-fetch-site", "cross-site"), ("origin", "http://127.0.0.1:4000")], true),
        ];
        for (pairs, refused) in cases {
            let pairs = pairs.iter().map(|(name, value)| {
                (HeaderName::from_static(name), HeaderValue::from_static(value))
            });
            let headers: HeaderMap = pairs.collect();
            for method in [Method::POST, Method::PUT, Method::DELETE] {
                assert_eq!(is_cross_origin(&method, &headers), *refused, "{method} {headers:?}");
            }
            assert!(!is_cross_origin(&Method::GET, &headers), "{headers:?}");
        }
    }
}
