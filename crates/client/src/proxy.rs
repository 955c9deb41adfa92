//! HTTP proxies from the environment.
//!
//! The usual variables name them: `http_proxy`, `all_proxy` and `no_proxy`, also in capitals. In a
//! CGI program `HTTP_PROXY` is ignored, because any request could set it. Loopback addresses never
//! use a proxy, which would look for them on its own machine.

use std::sync::Arc;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use reqwest::{ClientBuilder, Proxy};

use sagedb_types::url::is_loopback;

/// A server.
#[derive(Debug)]
pub(super) struct Server {
    /// The URL.
    pub(super) url: String,
    /// The name in errors: the URL, and the proxy in front of it if there is one.
    pub(super) name: String,
}

/// Returns the servers at `urls`, and sets up the proxies in front of them.
pub(super) fn servers(urls: Vec<String>, builder: ClientBuilder) -> (Vec<Server>, ClientBuilder) {
    let matcher = Arc::new(Matcher::from_env());
    let auth = urls.iter().find_map(|url| proxy(&matcher, url)?.basic_auth().cloned());
    let server = |url: String| match proxy(&matcher, &url) {
        Some(proxy) => {
            let proxy = proxy.uri().to_string();
            let name = format!("{url} (through the proxy {})", proxy.trim_end_matches('/'));
            Server { url, name }
        }
        None => Server { name: url.clone(), url },
    };
    let servers = urls.into_iter().map(server).collect();

    let mut rule = Proxy::custom(move |url| Some(proxy(&matcher, url.as_str())?.uri().to_string()));
    if let Some(auth) = auth {
        rule = rule.custom_http_auth(auth);
    }
    (servers, builder.proxy(rule))
}

fn proxy(matcher: &Matcher, url: &str) -> Option<Intercept> {
    let url: Uri = url.parse().ok()?;
    if is_loopback(url.host()?) { None } else { matcher.intercept(&url) }
}
