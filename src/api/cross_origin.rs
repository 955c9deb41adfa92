//! Decides what web pages of other origins may do.
//!
//! **Writes** (cross-site request forgery). Browsers let any page send simple requests to any
//! address, including 127.0.0.1. The page can't read the response, but the write would take effect
//! (CVE-2018-1098 in etcd). Browsers name the sender in `Sec-Fetch-Site` (W3C Fetch Metadata),
//! older ones only in `Origin` (RFC 6454 §7). Other clients send neither and are not affected.
//!
//! **All requests to a server that is open to its machine** (DNS rebinding). A page can have its
//! own host name point to 127.0.0.1. To the browser, the server is then the page's site. But the
//! request still names that host.
//!
//! **Allowed origins** (CORS, Fetch Standard §3.2) may read and write. But a page of another origin
//! must send its own token: `Basic` credentials are removed, because the browser may have attached
//! a login that it has cached.
//!
//! **The console** must send its own token, too. Otherwise a cached login would outlast a sign-out.

use std::str::FromStr;

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, HOST, ORIGIN, VARY, WWW_AUTHENTICATE,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use axum::response::Response;
use sagedb_types::code::Code;
use sagedb_types::error::WriteOutcome;
use sagedb_types::http::{PATH_HEALTH, PATH_READY};

use crate::api::error::{RequestAccess, error_body, refuse};
use crate::api::headers::single;
use crate::api::response::{empty, json};
use crate::api::sender::NeedsPassword;

/// How long a browser may remember a preflight, in seconds.
const PREFLIGHT_SECONDS: &str = "600";

static FROM_CONSOLE: HeaderName = HeaderName::from_static("x-sage-console");
static SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");
static SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// A value of `--allow-origin`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AllowedOrigin {
    /// As browsers send it, such as `http://localhost:5173`.
    One(String),
    /// Any origin except `null`, if the request has a password.
    All,
}

impl FromStr for AllowedOrigin {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "*" {
            return Ok(Self::All);
        }

        // Browsers send neither a path, nor capitals, nor a default port.
        let origin = text.strip_suffix('/').unwrap_or(text).to_ascii_lowercase();
        let is_plain = |part: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._+:[]".contains(&byte);
            !part.is_empty() && part.bytes().all(is_allowed)
        };
        let default_port = match origin.split_once("://") {
            Some(("http", host)) if is_plain(host) => ":80",
            Some(("https", host)) if is_plain(host) => ":443",
            Some((scheme, host)) if is_plain(scheme) && is_plain(host) && scheme != "file" => "",
            _ => return Err("an origin looks like http://localhost:5173, without a path; or is *"),
        };
        Ok(Self::One(origin.strip_suffix(default_port).unwrap_or(&origin).to_owned()))
    }
}

/// The web page that has sent a request.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Page {
    /// The request is from a page of this server, or from no page.
    Own,
    /// The console of this server, which has its own form for credentials.
    Console,
    /// A page of this allowed origin.
    Allowed { origin: HeaderValue, needs_password: bool },
    /// Any other page. Its browser hides the response from it.
    Foreign,
}

impl Page {
    pub(crate) fn of<B>(request: &Request<B>, allowed: &[AllowedOrigin]) -> Self {
        let headers = request.headers();
        // A link to the console opens it as the user's own page.
        let follows_link = || {
            request.method().is_safe()
                && headers.get(&SEC_FETCH_DEST).is_some_and(|target| target == "document")
        };
        if !is_cross_origin(headers) || follows_link() {
            return if headers.contains_key(&FROM_CONSOLE) { Self::Console } else { Self::Own };
        }

        // Sandboxed frames and local files all have the origin `null`.
        let Some(origin) = headers.get(ORIGIN).filter(|origin| *origin != "null") else {
            return Self::Foreign;
        };
        let is_listed =
            allowed.iter().any(|entry| matches!(entry, AllowedOrigin::One(one) if origin == one));
        if is_listed || allowed.contains(&AllowedOrigin::All) {
            Self::Allowed { origin: origin.clone(), needs_password: !is_listed }
        } else {
            Self::Foreign
        }
    }

    /// Answers a preflight or a request that the page may not send, and prepares any other for the
    /// router. With `is_local`, the request must name an IP address or `localhost`.
    pub(crate) fn intercept<B>(
        &self,
        request: &mut Request<B>,
        is_local: bool,
    ) -> Option<Response> {
        let method = request.method().clone();
        if let Err(error) = single(request.headers(), &HOST) {
            return Some(refuse(error, RequestAccess::of(&method)));
        }

        let is_preflight = method == Method::OPTIONS
            && request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD);
        if *self == Self::Foreign && (is_preflight || !method.is_safe()) {
            let origin = request.headers().get(ORIGIN).and_then(|origin| origin.to_str().ok());
            let error = format!(
                "pages of the origin {} may not call this server; add it to --allow-origin, or \
                 send the request from a server",
                origin.unwrap_or("null")
            );
            return Some(refuse_page(&method, &error));
        }
        if is_local && !is_health_check(request.uri()) && !names_machine(request.headers()) {
            let error = "this server has no users, so it must be addressed as localhost or by an \
                         IP address; otherwise a web page could reach it (sage node --insecure \
                         allows any name)";
            return Some(refuse_page(&method, error));
        }

        match self {
            Self::Own => return None,
            Self::Allowed { .. } if is_preflight => return Some(preflight(request.headers())),
            Self::Allowed { needs_password: true, .. } => {
                request.extensions_mut().insert(NeedsPassword);
            }
            Self::Allowed { needs_password: false, .. } | Self::Console | Self::Foreign => {}
        }
        if !request.headers().get_all(AUTHORIZATION).iter().all(is_bearer) {
            request.headers_mut().remove(AUTHORIZATION);
        }
        None
    }

    /// Lets an allowed page read a response, including all of its headers.
    pub(crate) fn finish(self, response: &mut Response) {
        let headers = response.headers_mut();
        if self != Self::Own {
            // The browser must not ask its user for a login that wouldn't count.
            headers.remove(WWW_AUTHENTICATE);
        }
        if let Self::Allowed { origin, .. } = self {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
            headers.append(VARY, HeaderValue::from_static("Origin"));
        }
    }
}

fn refuse_page(method: &Method, error: &str) -> Response {
    let outcome = if method.is_safe() { None } else { Some(WriteOutcome::NotApplied) };
    json(StatusCode::FORBIDDEN, &error_body(Code::CrossOrigin.as_str(), error, outcome))
}

/// Allows all methods and headers. The request itself is checked like any other.
fn preflight(request: &HeaderMap) -> Response {
    let mut response = empty(StatusCode::NO_CONTENT);
    let headers = response.headers_mut();
    let methods = HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE");
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(PREFLIGHT_SECONDS));

    // A wildcard would not cover `Authorization`.
    if let Some(wanted) = request.get(ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, wanted.clone());
    }
    response
}

fn is_bearer(authorization: &HeaderValue) -> bool {
    let scheme = authorization.as_bytes().get(.."bearer ".len());
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer "))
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

/// Whether a browser has sent this request from a page of another origin.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get(&SEC_FETCH_SITE) {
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
    fn an_origin_is_written_as_browsers_send_it() {
        for (text, expected) in [
            ("http://localhost:5173", Some("http://localhost:5173")),
            ("HTTPS://App.Example:443/", Some("https://app.example")),
            ("http://[::1]:80", Some("http://[::1]")),
            ("https://app.example:80", Some("https://app.example:80")),
            ("capacitor://localhost", Some("capacitor://localhost")),
            ("null", None),
            ("file://", None),
            ("app.example", None),
            ("https://*.example", None),
            ("https://app.example/path", None),
            ("", None),
        ] {
            let expected = expected.map(|origin| AllowedOrigin::One(origin.into()));
            assert_eq!(text.parse().ok(), expected, "{text}");
        }
    }

    #[test]
    fn browsers_reveal_pages_of_other_origins() {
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
        for (pairs, is_foreign) in cases {
            let pairs = pairs.iter().map(|(name, value)| {
                (HeaderName::from_static(name), HeaderValue::from_static(value))
            });
            let headers: HeaderMap = pairs.collect();
            assert_eq!(is_cross_origin(&headers), *is_foreign, "{headers:?}");
        }
    }
}
