//! `GET /` of a coordinator: the console, a web page that shows the cluster and its data.
//!
//! ```text
//! index.html   the parts of the page that never change; it names all other files
//! console.css  the style, light and dark
//! dom.js       makes and updates elements; all text goes through it
//! format.js    numbers, sizes and times for people
//! names.js     keys as Redis clients see them
//! json.js      splits and indents JSON without changing a number or the order of keys
//! failures.js  what a failed request means
//! session.js   signing in and out
//! api.js       requests to this server
//! redis.js     Redis commands, and their replies
//! cluster.js   the Cluster view: problems, groups, nodes
//! telemetry.js  the charts and the events in that view
//! activity.js  the busiest commands and the slow log in that view
//! collections.js  reads the elements of a collection
//! elements.js  a collection as a table with pages
//! data.js      the Data view: the list of keys
//! editor.js    the editor of one key beside it
//! element_editor.js  the editor of one element of a collection
//! indexes.js   the list of indexes in the Search view, and the schema of one
//! hits.js      the hits in that view, as a table
//! search.js    the Search view: a query on an index
//! watch.js     follows the changes of keys
//! live.js      the Live view: changes as they happen
//! command_line.js  the Commands view
//! clients.js   the Clients view
//! main.js      the address bar, and the regular requests
//! ```
//!
//! All files are sent as one page, so the console needs no other request and works offline. The
//! page's policy allows only these scripts and styles, by their hashes, and only connections to
//! this server. So keys and values, which are untrusted, can't run or load anything.
//!
//! The page has no data, so it needs no credentials. Scripts that begin with `@ts-check` are linted
//! and type-checked; `tsconfig.json` and `biome.json` configure that.

use std::sync::Arc;

use axum::body::Bytes;
use axum::http::header::{CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use sagedb_types::error::Error;
use sagedb_types::http::{CONTENT_HTML, IndexBody, PATH_CLUSTER, SenderBody};
use sagedb_types::ring::hash::sha256_base64;

use crate::api::handlers::status::index_body;
use crate::api::headers::prefers_page;
use crate::api::query::ApiCall;
use crate::api::response::{json, plain, set};
use crate::api::sender::current_login;

const PAGE: &str = include_str!("index.html");
const STYLE: (&str, &str) = ("console.css", include_str!("console.css"));
/// In the order in which the page runs them.
const SCRIPTS: [(&str, &str); 24] = [
    ("dom.js", include_str!("dom.js")),
    ("format.js", include_str!("format.js")),
    ("names.js", include_str!("names.js")),
    ("json.js", include_str!("json.js")),
    ("failures.js", include_str!("failures.js")),
    ("session.js", include_str!("session.js")),
    ("api.js", include_str!("api.js")),
    ("redis.js", include_str!("redis.js")),
    ("cluster.js", include_str!("cluster.js")),
    ("telemetry.js", include_str!("telemetry.js")),
    ("activity.js", include_str!("activity.js")),
    ("collections.js", include_str!("collections.js")),
    ("elements.js", include_str!("elements.js")),
    ("data.js", include_str!("data.js")),
    ("editor.js", include_str!("editor.js")),
    ("element_editor.js", include_str!("element_editor.js")),
    ("indexes.js", include_str!("indexes.js")),
    ("hits.js", include_str!("hits.js")),
    ("search.js", include_str!("search.js")),
    ("watch.js", include_str!("watch.js")),
    ("live.js", include_str!("live.js")),
    ("command_line.js", include_str!("command_line.js")),
    ("clients.js", include_str!("clients.js")),
    ("main.js", include_str!("main.js")),
];

/// The web page with its `Content-Security-Policy`, and the JSON index for other clients.
pub(super) struct Console {
    page: Bytes,
    policy: String,
    index: IndexBody,
}

impl Console {
    pub(super) fn new() -> Self {
        // Inline the style and the scripts, so that the page needs no further request.
        let (name, style) = STYLE;
        let link = format!("<link rel=\"stylesheet\" href=\"{name}\">");
        let mut page = PAGE.replace(&link, &format!("<style>{style}</style>"));
        for (name, script) in SCRIPTS {
            let link = format!("<script src=\"{name}\"></script>");
            page = page.replace(&link, &format!("<script>{script}</script>"));
        }

        // The policy allows only the inlined code, by its hashes.
        let hash = |text: &str| format!(" 'sha256-{}'", sha256_base64(text.as_bytes()));
        let policy = format!(
            "default-src 'none'; script-src{}; style-src{}; img-src data:; connect-src 'self'; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
            SCRIPTS.map(|(_, script)| hash(script)).concat(),
            hash(style)
        );

        Self { page: page.into(), policy, index: index_body("coordinator", "", PATH_CLUSTER) }
    }
}

pub(super) async fn console(console: Arc<Console>, call: ApiCall) -> Result<Response, Error> {
    if !prefers_page(call.request.headers()) {
        let user = current_login().map(|login| {
            let user = &login.account.user;
            SenderBody {
                name: user.name.clone(),
                sees_all_commands: user.sees_all_commands(),
                sees_all_clients: user.sees_all_clients(),
            }
        });
        return Ok(json(StatusCode::OK, &IndexBody { user, ..console.index.clone() }));
    }

    let mut response = plain(StatusCode::OK, CONTENT_HTML, console.page.clone());
    let headers = response.headers_mut();
    set(headers, &CONTENT_SECURITY_POLICY, console.policy.clone());
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The largest page, in bytes.
    const PAGE_BYTES_MAX: usize = 160_000;

    #[test]
    fn the_console_is_one_small_page_without_external_parts() {
        let Console { page, policy, .. } = Console::new();
        assert!(page.len() < PAGE_BYTES_MAX, "{} bytes", page.len());
        let page = String::from_utf8(page.into()).expect("UTF-8");
        assert_eq!(page.matches("<style>").count(), 1);
        assert_eq!(page.matches("<script>").count(), SCRIPTS.len());
        assert_eq!(page.matches("</script>").count(), SCRIPTS.len(), "a script ends too early");
        for external in ["<script src", "rel=\"stylesheet\"", "@import", "url(", "https://"] {
            assert!(!page.contains(external), "{external}");
        }
        for unsafe_code in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write"] {
            assert!(!page.contains(unsafe_code), "{unsafe_code}");
        }
        assert!(!policy.contains("unsafe") && !policy.contains("http"), "{policy}");
    }
}
