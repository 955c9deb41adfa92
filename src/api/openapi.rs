//! `/openapi.json` and `/docs`: the operations that this process serves, for programs and for
//! people.

use std::sync::{Arc, OnceLock};

use axum::body::Bytes;
use axum::http::header::{CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use sagedb_openapi::operations::ApiOperation;
use sagedb_openapi::{Description, describe};
use sagedb_types::error::Error;
use sagedb_types::http::{CONTENT_HTML, CONTENT_JSON};
use tokio::task::spawn_blocking;

use crate::api::query::ApiCall;
use crate::api::response::{plain, set};

/// The description of a router. The first request renders it, so it doesn't delay the start.
pub(super) struct ApiDocs {
    served: Vec<&'static ApiOperation>,
    base: String,
    rendered: OnceLock<Rendered>,
}

/// A [`Description`] that responses can share.
struct Rendered {
    json: Bytes,
    page: Bytes,
    page_policy: String,
}

impl ApiDocs {
    /// Describes `served`, whose paths are below `base`.
    pub(super) fn new(served: Vec<&'static ApiOperation>, base: &str) -> Self {
        Self { served, base: base.to_owned(), rendered: OnceLock::new() }
    }

    fn render_once(&self) -> &Rendered {
        self.rendered.get_or_init(|| {
            let Description { json, page, page_policy } = describe(&self.served, &self.base);
            Rendered { json: json.into(), page: page.into(), page_policy }
        })
    }
}

/// Rendering is unoptimized code, so it runs on a thread that serves no other requests.
async fn rendered(docs: &Arc<ApiDocs>) -> &Rendered {
    if docs.rendered.get().is_none() {
        let docs = Arc::clone(docs);
        let rendering = spawn_blocking(move || {
            docs.render_once();
        });
        rendering.await.ok();
    }
    docs.render_once()
}

pub(super) async fn json(docs: Arc<ApiDocs>, _: ApiCall) -> Result<Response, Error> {
    let rendered = rendered(&docs).await;
    Ok(plain(StatusCode::OK, CONTENT_JSON, rendered.json.clone()))
}

pub(super) async fn page(docs: Arc<ApiDocs>, _: ApiCall) -> Result<Response, Error> {
    let rendered = rendered(&docs).await;
    let mut response = plain(StatusCode::OK, CONTENT_HTML, rendered.page.clone());
    let headers = response.headers_mut();
    set(headers, &CONTENT_SECURITY_POLICY, rendered.page_policy.clone());
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(response)
}
