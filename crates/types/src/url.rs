//! Checks the URLs of processes and brings them into one form: `http://host:port`, or the same with
//! `https`. A replica below the port of a node has a path, too: `http://host:port/shards/shard-1`.
//!
//! One slash at the end is removed. User names are refused. Scheme and host are in lower case, so
//! that equal URLs have equal text.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Why a text is not a base URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The text is empty, perhaps because of an extra comma.
    #[error("an empty URL; check for an extra comma")]
    Empty,
    /// The scheme is missing or unknown.
    #[error("{0} is not an http URL; expected http://host:port")]
    Scheme(String),
    /// The URL has a query, a fragment, or a path with other than letters, digits, dots, dashes and
    /// underscores.
    #[error("{0} has an invalid path, a query or a fragment; expected http://host:port")]
    Trailing(String),
    /// The port is missing or not in 1 to 65535.
    #[error("{0} has no port from 1 to 65535; expected http://host:port")]
    Port(String),
    /// The host is missing or invalid.
    #[error("{0} has no valid host; expected http://host:port")]
    Host(String),
}

/// Checks `text` and returns it in the form `http://host:port` or `https://host:port`, with the
/// path if there is one.
pub fn base_url(text: &str) -> Result<String, UrlError> {
    let text = text.trim();
    // What comes before an @ may be a password.
    let shown = || match text.rsplit_once('@') {
        Some((_, place)) => format!("***@{}", place.chars().take(200).collect::<String>()),
        None => text.chars().take(200).collect(),
    };

    if text.is_empty() {
        return Err(UrlError::Empty);
    }
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err(UrlError::Scheme(shown()));
    };
    let scheme = scheme.to_ascii_lowercase();
    if !["http", "https"].contains(&scheme.as_str()) {
        return Err(UrlError::Scheme(shown()));
    }

    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (place, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    if !path.is_empty() && !is_path(path) {
        return Err(UrlError::Trailing(shown()));
    }

    let Some((host, port)) = place.rsplit_once(':') else {
        return Err(UrlError::Port(shown()));
    };
    // `parse` alone would accept a leading `+`.
    let digits = port.bytes().all(|byte| byte.is_ascii_digit());
    let port = port.parse::<u16>().ok().filter(|&port| digits && port > 0);
    let port = port.ok_or_else(|| UrlError::Port(shown()))?;

    if !is_host(host) {
        return Err(UrlError::Host(shown()));
    }
    Ok(format!("{scheme}://{}:{port}{path}", host.to_ascii_lowercase()))
}

/// The path of a checked URL, without a slash at the end.
pub fn path_of(url: &str) -> &str {
    let place = url.find("://").map_or(0, |scheme| scheme + 3);
    url[place..].find('/').map_or("", |path| &url[place + path..])
}

/// The host of a checked URL, without brackets, and its port.
pub fn host_and_port(url: &str) -> (&str, u16) {
    let place = url.split_once("://").map_or(url, |(_, place)| place);
    let place = place.split_once('/').map_or(place, |(place, _)| place);
    let (host, port) = place.rsplit_once(':').unwrap_or((place, ""));
    (host.trim_matches(['[', ']']), port.parse().unwrap_or_default())
}

/// The node that a replica belongs to, or the URL itself if that is a node or a separate replica.
pub fn node_of(url: &str) -> &str {
    url.split_once("/shards/").map_or(url, |(node, _)| node)
}

fn is_path(path: &str) -> bool {
    let is_segment = |segment: &str| {
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        !["", ".", ".."].contains(&segment) && segment.bytes().all(fits)
    };
    path.strip_prefix('/').is_some_and(|path| path.split('/').all(is_segment))
}

/// Whether a checked URL may lead to another machine.
pub fn is_remote(url: &str) -> bool {
    !is_loopback(host_and_port(url).0)
}

/// What a separate replica needs to be reachable at `url`, as the end of a sentence. Empty for a
/// URL of this machine, and for the replica of a node.
pub fn remote_flags_hint(url: &str) -> String {
    if !is_remote(url) || node_of(url) != url {
        return String::new();
    }
    format!(
        "; on another machine, a shard needs --listen 0.0.0.0 --advertise {url}, and either \
         --requirepass with --peer-secret-file, or --insecure if the network is safe"
    )
}

/// Whether the host of a URL always means this machine (RFC 6761 §6.3, RFC 6890).
pub fn is_loopback(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    if let Ok(address) = host.parse::<IpAddr>() {
        return address.to_canonical().is_loopback();
    }
    let name = host.trim_end_matches('.').to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost")
}

fn is_host(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return inner.parse::<Ipv6Addr>().is_ok();
    }
    // `10.0.300.1` is not a host name either.
    if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return host.parse::<Ipv4Addr>().is_ok();
    }
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    !host.is_empty() && host.bytes().all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_urls_get_equal_text() {
        for text in
            ["http://Node-1.local:4101", "HTTP://node-1.local:4101/", " http://node-1.local:4101 "]
        {
            assert_eq!(base_url(text).expect("valid"), "http://node-1.local:4101");
        }
        assert_eq!(base_url("http://[::1]:80/").expect("valid"), "http://[::1]:80");
        assert_eq!(base_url("HTTPS://A:1").expect("valid"), "https://a:1");
        let replica = base_url("http://A:1/shards/Eu-1/").expect("valid");
        assert_eq!(replica, "http://a:1/shards/Eu-1");
        assert_eq!((path_of(&replica), path_of("http://a:1")), ("/shards/Eu-1", ""));
    }

    #[test]
    fn all_forms_of_loopback_are_recognised() {
        for host in [
            "127.0.0.1",
            "127.8.9.1",
            "[::1]",
            "[::ffff:127.0.0.1]",
            "localhost",
            "LocalHost.",
            "db.localhost",
        ] {
            assert!(is_loopback(host), "{host}");
        }
        for host in
            ["10.0.0.1", "0.0.0.0", "[::2]", "[::ffff:10.0.0.1]", "notlocalhost", "localhost.com"]
        {
            assert!(!is_loopback(host), "{host}");
        }
    }

    #[test]
    fn invalid_urls_are_refused_with_the_reason() {
        let reason = |text: &str| base_url(text).expect_err(text);
        assert_eq!(reason(""), UrlError::Empty);
        for text in ["a:1", "localhost", "ftp://a:1", "http:/a:1"] {
            assert!(matches!(reason(text), UrlError::Scheme(_)), "{text}");
        }
        for text in
            ["http://a:1/x?y", "http://a:1?x", "http://a:1//", "http://a:1#x", "http://a:1/.."]
        {
            assert!(matches!(reason(text), UrlError::Trailing(_)), "{text}");
        }
        for text in ["http://a", "http://a:", "http://a:0", "http://a:65536", "http://a:+1"] {
            assert!(matches!(reason(text), UrlError::Port(_)), "{text}");
        }
        for text in [
            "http://10.0.300.1:1",
            "http://:1",
            "http://u@h:1",
            "http://a b:1",
            "http://::1:80",
            "http://[x]:1",
        ] {
            assert!(matches!(reason(text), UrlError::Host(_)), "{text}");
        }
    }
}
