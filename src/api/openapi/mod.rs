//! `/openapi.json` and `/docs`: the operations that this process serves, for programs and for
//! people.
//!
//! ```text
//! operations   the table of operations (in `api`)
//! parameters   schemas and descriptions of query parameters and headers
//! document     both, and the types of request and response bodies, as OpenAPI 3.1
//! page         the document as a web page
//! ```

mod document;
mod page;
mod parameters;

use std::sync::Arc;

use axum::body::Bytes;
use axum::http::header::{CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use sagedb_types::error::Error;
use sagedb_types::http::{CONTENT_HTML, CONTENT_JSON};

use crate::api::operations::ApiOperation;
use crate::api::query::ApiCall;
use crate::api::response::{plain, set};

/// The document that describes `served`, whose paths are below `base`.
pub(super) fn document(served: &[&ApiOperation], base: &str) -> Bytes {
    document::document(served, base).to_string().into()
}

pub(super) async fn json(document: Arc<Bytes>, _: ApiCall) -> Result<Response, Error> {
    Ok(plain(StatusCode::OK, CONTENT_JSON, (*document).clone()))
}

pub(super) async fn page(document: Arc<Bytes>, _: ApiCall) -> Result<Response, Error> {
    let document = serde_json::from_slice(&document).expect("the document is JSON");
    let mut response = plain(StatusCode::OK, CONTENT_HTML, page::render(&document));
    let headers = response.headers_mut();
    set(headers, &CONTENT_SECURITY_POLICY, page::policy());
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(response)
}
