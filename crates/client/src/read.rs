//! Reads one key.

use keyspace::collections::{Collection, Kind};

use crate::response::HttpResponse;
use crate::{Client, ClientError, HttpRequest, ReadOptions};
use sagedb_types::code::Code;
use sagedb_types::error::WriteOutcome;
use sagedb_types::http::{HEADER_PAGE, HEADER_TYPE, PATH_KV};
use sagedb_types::item::Item;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::limits::MIN_INDEXES_MAX;
use sagedb_types::value::{Value, ValueKind};

impl Client {
    /// Reads a key linearizably: sees every write that was acknowledged before.
    pub async fn get(&self, key: &str) -> Result<Option<Item>, ClientError> {
        self.get_with(key, &ReadOptions::default()).await
    }

    /// Reads a key, with options. A large collection is read page by page; if it changes meanwhile,
    /// the error has the code `version_mismatch`.
    pub async fn get_with(
        &self,
        key: &str,
        options: &ReadOptions,
    ) -> Result<Option<Item>, ClientError> {
        Ok(self.get_typed(key, options).await?.map(|(item, _)| item))
    }

    /// As [`Client::get_with`]. If the value is the JSON of a collection, also returns its type.
    pub async fn get_typed(
        &self,
        key: &str,
        options: &ReadOptions,
    ) -> Result<Option<(Item, Option<Kind>)>, ClientError> {
        let mut consistency = options.consistency;
        let mut at_least = options.at_least.clone();
        if consistency == Consistency::Stale {
            self.add_positions(&mut at_least);
            // Too many groups for one header. A linearizable read needs no positions.
            if at_least.len() > MIN_INDEXES_MAX {
                consistency = Consistency::Linearizable;
                at_least.clone_from(&options.at_least);
            }
        }

        let read = |from: usize| {
            let from = from.to_string();
            let query = [
                ("key", key),
                ("raw", "true"),
                ("from", &from),
                ("consistency", consistency.name()),
            ];
            self.send(HttpRequest {
                at_least: at_least.clone(),
                ..HttpRequest::get(PATH_KV, query)
            })
        };

        let mut response = read(0).await?;
        let Some(first) = response.item()? else { return Ok(None) };
        let kind = kind(&response);
        let Some((mut whole, mut next)) = page(&response, &first)? else {
            return Ok(Some((first, kind)));
        };

        while let Some(from) = next {
            response = read(from).await?;
            let item = response.item()?.filter(|item| item.version == first.version);
            let item = item.ok_or_else(changed)?;
            let following = page(&response, &item)?.filter(|(_, to)| to.is_none_or(|to| to > from));
            let (elements, to) = following.ok_or_else(|| response.invalid("not the next page"))?;
            whole.append(&elements);
            next = to;
        }

        let value =
            Value { kind: ValueKind::Json, data: Value::collection(whole).content().into() };
        Ok(Some((Item { value, ..first }, kind)))
    }
}

fn kind(response: &HttpResponse) -> Option<Kind> {
    serde_json::from_value(response.header(&HEADER_TYPE)?.into()).ok()
}

/// If the response is a page: its elements, and where the next one starts.
fn page(
    response: &HttpResponse,
    item: &Item,
) -> Result<Option<(Collection, Option<usize>)>, ClientError> {
    let Some(page) = response.header(&HEADER_PAGE) else { return Ok(None) };
    let parse = || {
        let (to, of) = page.split_once('-')?.1.split_once('/')?;
        let kind = kind(response)?;
        let elements =
            Collection::parse_json(kind, str::from_utf8(&item.value.data.bytes()).ok()?).ok()?;
        Some((elements, Some(to.parse().ok()?).filter(|_| to != of)))
    };
    parse().map(Some).ok_or_else(|| response.invalid("an invalid page"))
}

fn changed() -> ClientError {
    ClientError::Api {
        status: 412,
        code: Code::VersionMismatch.as_str().into(),
        error: "the collection has changed while its pages were read; read it with a Redis client"
            .into(),
        outcome: WriteOutcome::NotApplied,
        version: None,
    }
}
