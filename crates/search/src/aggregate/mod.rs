//! `FT.AGGREGATE`: turns the documents that a query finds into rows, and groups and sorts them.
//!
//! This module knows no index. Its caller finds the documents, and presents each as a
//! [`Document`]. `docs/search-queries.md` defines the semantics.
//!
//! ```text
//! arguments ──▶ Pipeline ──▶ Plan ──▶ Aggregation ──▶ Output ──▶ Reply, or Cursors
//! ```
//!
//! A [`Plan`] is a sequence of *stages*. A stage streams rows through `APPLY` and `FILTER` into a
//! *sink*, which needs all of its input: `GROUPBY`, or `SORTBY` with `LIMIT`. For example:
//!
//! ```text
//! APPLY year(@at) AS year  GROUPBY 1 @year REDUCE AVG 1 @price AS mean  SORTBY 1 @mean MAX 3
//! └──────────────────── stage 1, on each shard ──────────────────────┘  └──── stage 2 ─────┘
//! ```
//!
//! Each shard runs the first stage, and sends the state of its sink as a [`Partial`]: here a sum
//! and a count for each year. The coordinator merges these states, and runs the other stages.
//!
//! **The result doesn't depend on how documents are distributed over shards,** apart from the
//! rounding of sums. Merging is commutative and associative, because rows have a total order that
//! doesn't depend on their arrival.
//!
//! **A sink reserves its memory in the request's budget,** so a [`Partial`] fits into one message.
//! The next stage starts with a new reservation while it consumes the previous sink. So an
//! aggregation holds at most two sinks and one row, each within the limit of a reply.

mod cursors;
mod deferred;
mod execution;
mod expression;
mod groups;
mod output;
mod pipeline;
mod plan;
mod reducers;
mod rows;
#[cfg(test)]
mod tests;
mod value;

pub use self::cursors::{CursorOptions, Cursors, Owner, Page, PageQuery};
pub(crate) use self::deferred::listing_command;
pub use self::execution::{Aggregation, Document, Partial};
pub use self::expression::Expression;
pub use self::output::Output;
pub use self::pipeline::Pipeline;
pub(crate) use self::plan::KEY_PROPERTY;
pub use self::plan::{Field, Inputs, Nearest, Plan};
pub(crate) use self::rows::{Ranked, Row, SortValue, TopRows, hold};
pub use self::value::Value;
