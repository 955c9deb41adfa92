//! Several operations in one request: transactions and batches.

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::error::is_final;
use crate::response::HttpResponse;
use crate::scan::parse_value;
use crate::{Client, ClientError, HttpRequest, WriteOptions};
use sagedb_types::error::WriteOutcome;
use sagedb_types::http::txn::{BatchBody, TxnBody};
use sagedb_types::http::{ErrorBody, GetBody, PATH_BATCH, PATH_TXN, WriteBody};
use sagedb_types::ids::Index;
use sagedb_types::item::Item;
use sagedb_types::kv::txn::{Compare, Op};
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_types::value::{Value, ValueKind};

/// The result of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnAnswer {
    /// Whether all conditions held, so that the first list of operations was applied. Otherwise the
    /// second list was.
    pub succeeded: bool,
    /// The result of each operation, in order.
    pub results: Vec<OpAnswer>,
    /// The log position in the shard that decided the transaction. It increases from one
    /// transaction on the same keys to the next.
    pub version: Index,
}

/// The result of one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpAnswer {
    /// The value of a key, if it has one.
    Read(Option<Item>),
    /// The key was written.
    Written(WriteBody),
    /// The operation was refused, or its outcome is unknown.
    Failed {
        /// The HTTP status.
        status: u16,
        /// The machine-readable error code.
        code: String,
        /// The human-readable message.
        error: String,
        /// Whether the operation was applied.
        outcome: WriteOutcome,
    },
}

impl Client {
    /// Applies the operations in `then` if all conditions in `compare` hold, or those in
    /// `otherwise` if not: atomically, all or none.
    ///
    /// With an idempotency key, the transaction takes effect only once, even if it is retried.
    pub async fn txn(
        &self,
        (compare, then, otherwise): (&[Compare], &[Op], &[Op]),
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<TxnAnswer, ClientError> {
        self.run(PATH_TXN, TxnBody::of(compare, then, otherwise), idempotency_key).await
    }

    /// Applies each operation independently, with one round trip per shard. Operations of one shard
    /// are applied together.
    pub async fn batch(
        &self,
        ops: &[Op],
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<Vec<OpAnswer>, ClientError> {
        Ok(self.run(PATH_BATCH, BatchBody::of(ops), idempotency_key).await?.results)
    }

    /// Sends the JSON of a transaction or batch and returns the JSON of the response.
    pub async fn send_json(
        &self,
        path: &'static str,
        json: Vec<u8>,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<Box<RawValue>, ClientError> {
        self.post(path, json, idempotency_key).await?.body()
    }

    async fn post(
        &self,
        path: &'static str,
        json: Vec<u8>,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<HttpResponse, ClientError> {
        let body = Some(Value { kind: ValueKind::Json, data: json.into() });
        let options =
            WriteOptions { idempotency_key: idempotency_key.cloned(), ..WriteOptions::default() };
        let request =
            HttpRequest { method: Method::POST, path, body, options, ..HttpRequest::default() };
        self.send(request).await
    }

    async fn run(
        &self,
        path: &'static str,
        body: Option<impl Serialize>,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<TxnAnswer, ClientError> {
        #[derive(Deserialize)]
        struct ResultsBody {
            #[serde(default)]
            succeeded: bool,
            #[serde(default)]
            version: Index,
            results: Vec<Box<RawValue>>,
        }

        let body = body.ok_or_else(|| ClientError::Config {
            reason: "only Redis clients can ask for one of the operations".into(),
        })?;
        let json = serde_json::to_vec(&body).expect("a body with a JSON form");
        let response = self.post(path, json, idempotency_key).await?;

        let ResultsBody { succeeded, version, results } = response.body()?;
        let results = results.iter().map(|json| parse_result(json, response.follows_unknown));
        let results =
            results.collect::<Result<_, _>>().map_err(|reason| response.invalid(reason))?;
        Ok(TxnAnswer { succeeded, results, version })
    }
}

/// Parses the result of an operation. Fails with a reason.
fn parse_result(json: &RawValue, follows_unknown: bool) -> Result<OpAnswer, String> {
    #[derive(Deserialize)]
    struct Kind {
        status: u16,
        found: Option<bool>,
        code: Option<String>,
    }

    fn parse<'a, T: Deserialize<'a>>(json: &'a RawValue) -> Result<T, String> {
        serde_json::from_str(json.get()).map_err(|error| error.to_string())
    }

    let Kind { status, found, code } = parse(json)?;
    if let Some(code) = code {
        let ErrorBody { error, outcome, .. } = parse(json)?;
        let outcome = match outcome {
            // Only writes fail with 504, and servers may leave the outcome out.
            None if status == 504 => WriteOutcome::Unknown,
            None => WriteOutcome::NotApplied,
            // An earlier attempt may have been applied, unless the group itself decided otherwise.
            Some(_) if follows_unknown && !is_final(&code) => WriteOutcome::Unknown,
            Some(outcome) => outcome,
        };
        return Ok(OpAnswer::Failed { status, code, error, outcome });
    }

    match found {
        None => parse(json).map(OpAnswer::Written),
        Some(false) => Ok(OpAnswer::Read(None)),
        Some(true) => {
            let GetBody { value, kind, ts, version, expires, .. } = parse(json)?;
            let (Some(value), Some(ts), Some(version)) = (value, ts, version) else {
                return Err("a value without a version or time".into());
            };
            let value = parse_value(&value, kind)?;
            Ok(OpAnswer::Read(Some(Item { value, ts, version, expires: expires.into() })))
        }
    }
}
