//! `GET /docs`: Swagger UI, which shows the `OpenAPI` document and sends requests to this server.
//!
//! All of it is sent as one page, so it works offline. As for the console, the page's policy allows
//! only these scripts and styles, by their hashes, and only connections to this server.

use std::sync::{Arc, LazyLock};

use axum::body::Bytes;
use maud::{DOCTYPE, PreEscaped, html};
use utoipa_swagger_ui::{Config, serve};

use crate::types::ring::hash::sha256_base64;

/// Shows the document of the server that sent the page, which may be below another path.
const START: &str = "SwaggerUIBundle({url: 'openapi.json', dom_id: '#docs', deepLinking: true, \
    validatorUrl: null})";

/// The page and its `Content-Security-Policy`.
pub(super) struct DocsPage {
    pub(super) html: Bytes,
    pub(super) policy: String,
}

/// The same for all servers of a process.
pub(super) static PAGE: LazyLock<DocsPage> = LazyLock::new(|| {
    let style = file("swagger-ui.css");
    let library = file("swagger-ui-bundle.js");
    let hash = |text: &str| sha256_base64(text.as_bytes());
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{}' 'sha256-{}'; style-src 'sha256-{}'; \
         img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'",
        hash(&library),
        hash(START),
        hash(&style)
    );
    let html = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "SageDB API" }
                style { (PreEscaped(&style)) }
            }
            body {
                div id="docs" {}
                script { (PreEscaped(&library)) }
                script { (PreEscaped(START)) }
            }
        }
    };
    DocsPage { html: html.into_string().into(), policy }
});

/// A file of Swagger UI.
fn file(name: &str) -> String {
    let file = serve(name, Arc::new(Config::default())).expect("it needs no configuration");
    String::from_utf8(file.expect("the library has it").bytes.into_owned()).expect("it is text")
}
