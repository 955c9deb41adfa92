//! The operations of the HTTP API, and their description for programs and for people.
//!
//! ```text
//! operations   what each operation accepts and returns
//! parameters   schemas and descriptions of query parameters and headers
//! spec         both, and the types of request and response bodies, as OpenAPI 3.1
//! page         the spec as a web page
//! ```
//!
//! This crate is not optimized. Functions that every request calls are `#[inline]`, so they are
//! compiled with their caller.

#![recursion_limit = "256"]

pub mod operations;
mod page;
mod parameters;
mod spec;

use crate::operations::ApiOperation;

/// The description of the operations that a process serves.
pub struct Description {
    /// The `OpenAPI` document.
    pub json: String,
    /// The spec as a web page.
    pub page: String,
    /// The `Content-Security-Policy` of the page.
    pub page_policy: String,
}

/// Describes `served`, whose paths are below `base`.
pub fn describe(served: &[&ApiOperation], base: &str) -> Description {
    let spec = spec::spec(served, base);
    Description { json: spec.to_string(), page: page::render(&spec), page_policy: page::policy() }
}
