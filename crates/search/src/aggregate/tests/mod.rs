//! Tests of aggregations, over documents that need no index.

mod cursors;
mod expressions;
mod limits;
mod pipelines;
mod shards;

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::{Protocol, Reply};

use super::{Aggregation, Document, Field, Inputs, Output, Partial, Pipeline, Plan, Value};

/// `n` is numeric. It also serves as the value of each computed property.
const INPUTS: Inputs<'_> =
    Inputs { attributes: &["n", "tag", "title"], computed: &[], nearest: None, seed: 0 };

#[derive(Clone, Debug)]
struct Hash {
    key: Bytes,
    order: u64,
    fields: Vec<(Bytes, Bytes)>,
}

impl Hash {
    /// A hash with fields such as `n=1 tag=a`.
    fn new(order: u64, fields: &str) -> Self {
        let pairs = fields.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        let fields = pairs.map(|(name, value)| (bytes(name), bytes(value))).collect();
        Self { key: format!("doc:{order}").into(), order, fields }
    }
}

impl Document<'_> for Hash {
    fn key(&self) -> Bytes {
        self.key.clone()
    }

    fn order(&self) -> u64 {
        self.order
    }

    fn field(&self, field: &Field, _: &Budget) -> Result<Option<Value>> {
        let find = |wanted: &[u8]| {
            let (_, value) = self.fields.iter().find(|(name, _)| name == wanted)?;
            Some(Value::Text(value.clone()))
        };
        Ok(match field {
            Field::Key => Some(Value::Text(self.key())),
            Field::Attribute(0) | Field::Normalized(0) | Field::Computed(_) => {
                find(b"n").and_then(|text| text.to_number()).map(Value::Number)
            }
            Field::Attribute(index) | Field::Normalized(index) => {
                find(INPUTS.attributes[*index].as_bytes())
            }
            Field::Path(name) => find(name),
        })
    }

    fn all_fields(&self, _: &Budget) -> Result<Vec<(Bytes, Bytes)>> {
        Ok(self.fields.clone())
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn hashes(documents: &[&str]) -> Vec<Hash> {
    (0..).zip(documents).map(|(order, fields)| Hash::new(order, fields)).collect()
}

/// Hashes whose `n` counts from 0.
fn numbered(count: u64) -> Vec<Hash> {
    (0..count).map(|n| Hash::new(n, &format!("n={n}"))).collect()
}

fn unlimited() -> Budget {
    Budget::until(None)
}

fn command(arguments: &str) -> Vec<Bytes> {
    ["command"].into_iter().chain(arguments.split_whitespace()).map(bytes).collect()
}

fn plan(clauses: &str, inputs: &Inputs<'_>) -> Result<Plan> {
    let command = command(clauses);
    let mut args = Args::new(&command, 0);
    let mut pipeline = Pipeline::default();
    while pipeline.accept(&mut args)? {}
    args.end()?;
    Plan::new(&pipeline, inputs)
}

fn feed<'a>(plan: &'a Plan, documents: &[Hash], budget: &Budget) -> Result<Aggregation<'a>> {
    let mut aggregation = Aggregation::new(plan, budget);
    documents.iter().try_for_each(|document| aggregation.push(document, budget))?;
    Ok(aggregation)
}

fn partial(plan: &Plan, documents: &[Hash]) -> Result<Partial> {
    Ok(feed(plan, documents, &unlimited())?.into_partial())
}

fn on_one_shard(plan: &Plan, documents: &[Hash]) -> Result<Output> {
    let budget = unlimited();
    feed(plan, documents, &budget)?.finish(&budget)
}

/// The reply to a pipeline, as text.
fn run(clauses: &str, documents: &[Hash]) -> String {
    show_output(plan(clauses, &INPUTS).and_then(|plan| on_one_shard(&plan, documents)))
}

fn show_output(output: Result<Output>) -> String {
    show_result(output.and_then(|output| output.into_reply(Protocol::Resp2, &unlimited())))
}

fn show_result(result: Result<Reply>) -> String {
    result.map_or_else(CommandError::into_text, |reply| show(&reply))
}

fn show(reply: &Reply) -> String {
    let pair = |(name, value): &(Reply, Reply)| format!("{}={}", show(name), show(value));
    match reply {
        Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        Reply::Status(text) => text.to_string(),
        Reply::Integer(number) => number.to_string(),
        Reply::Array(list) => format!("[{}]", list.iter().map(show).collect::<Vec<_>>().join(" ")),
        Reply::Map(map) => format!("{{{}}}", map.iter().map(pair).collect::<Vec<_>>().join(" ")),
        other => format!("{other:?}"),
    }
}

/// Checks lines of the form `input => expected`. An expected error may be only its beginning.
fn check(table: &str, actual: impl Fn(&str) -> String) {
    let mut failures = Vec::new();
    for line in table.trim().lines() {
        let (input, expected) = line.trim().split_once(" => ").unwrap();
        let actual = actual(input);
        if !(actual == expected || expected.starts_with("ERR ") && actual.starts_with(expected)) {
            failures.push(format!("{input}: expected {expected}, got {actual}"));
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
