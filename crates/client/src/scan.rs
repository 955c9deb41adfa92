//! Range operations: listing, counting and deleting keys.

use futures::stream::{self, Stream, TryStreamExt};
use reqwest::Method;
use serde_json::value::RawValue;

use crate::{Client, ClientError, HttpRequest};
use sagedb_types::http::txn::{TypeName, value_of};
use sagedb_types::http::{CountBody, DeletedBody, ItemBody, PATH_COUNT, PATH_KEYS, PageBody};
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Listed;
use sagedb_types::limits::{SCAN_LIMIT_DEFAULT, SCAN_LIMIT_MAX};
use sagedb_types::value::Value;

/// Which keys to list, and how. The default is all keys in ascending order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanOptions {
    /// Only keys with this prefix.
    pub prefix: String,
    /// Start at this key. Empty for no limit.
    pub start: String,
    /// Stop before this key. Empty for no limit.
    pub end: String,
    /// The maximum number of keys in one page, from 1 to 10,000.
    pub limit: u32,
    /// List the last key first.
    pub reverse: bool,
    /// List keys without their values.
    pub keys_only: bool,
    /// The consistency level.
    pub consistency: Consistency,
}

impl Default for ScanOptions {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            start: String::new(),
            end: String::new(),
            limit: SCAN_LIMIT_DEFAULT,
            reverse: false,
            keys_only: false,
            consistency: Consistency::default(),
        }
    }
}

/// One page of a list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// The keys in order. Stored JSON strings appear as text, because the API does not distinguish
    /// them here.
    pub items: Vec<Listed>,
    /// The position after this page, or `None` after the last one.
    pub cursor: Option<String>,
}

impl Client {
    /// Lists one page of keys: the first page, or the one after `cursor`, which must come from a
    /// page with the same options. A page may be shorter than its limit without being the last.
    pub async fn scan(
        &self,
        options: &ScanOptions,
        cursor: Option<&str>,
    ) -> Result<Page, ClientError> {
        let query = [
            ("prefix", options.prefix.as_str()),
            ("start", &options.start),
            ("end", &options.end),
            ("limit", &options.limit.to_string()),
            ("reverse", if options.reverse { "true" } else { "false" }),
            ("keys_only", if options.keys_only { "true" } else { "false" }),
            ("consistency", options.consistency.name()),
            ("cursor", cursor.unwrap_or_default()),
        ];

        let response = self.send(HttpRequest::get(PATH_KEYS, query)).await?;
        let page: PageBody = response.body()?;
        let items = page.items.into_iter().map(parse_item).collect::<Result<_, _>>();
        let items = items.map_err(|reason| response.invalid(reason))?;
        Ok(Page { items, cursor: page.cursor })
    }

    /// Lists all keys, in pages of the largest size. The stream ends after an error.
    pub fn scan_all(
        &self,
        options: ScanOptions,
    ) -> impl Stream<Item = Result<Listed, ClientError>> + Send {
        let options = ScanOptions { limit: SCAN_LIMIT_MAX, ..options };
        let start = (self.clone(), options, Some(None::<String>));
        let pages = stream::try_unfold(start, async |(client, options, cursor)| {
            let Some(cursor) = cursor else { return Ok(None) };
            let Page { items, cursor } = client.scan(&options, cursor.as_deref()).await?;
            let items = stream::iter(items.into_iter().map(Ok));
            Ok(Some((items, (client, options, cursor.map(Some)))))
        });
        pages.try_flatten()
    }

    /// Deletes all keys with a prefix and returns their number. The prefix must not be empty. This
    /// is not atomic: keys that are written at the same time may remain.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<u64, ClientError> {
        self.delete_keys("prefix", prefix).await
    }

    /// Deletes every key, like [`Client::delete_prefix`].
    pub async fn delete_all(&self) -> Result<u64, ClientError> {
        self.delete_keys("all", "true").await
    }

    async fn delete_keys(&self, name: &'static str, value: &str) -> Result<u64, ClientError> {
        let request = HttpRequest::get(PATH_KEYS, [(name, value)]);
        let request = HttpRequest { method: Method::DELETE, ..request };
        Ok(self.send(request).await?.body::<DeletedBody>()?.deleted)
    }

    /// Counts the keys with a prefix, or all keys if it is empty.
    pub async fn count(&self, prefix: &str) -> Result<u64, ClientError> {
        let response = self.send(HttpRequest::get(PATH_COUNT, [("prefix", prefix)])).await?;
        Ok(response.body::<CountBody>()?.count)
    }
}

/// Parses a listed key. Fails with a reason.
pub(super) fn parse_item(item: ItemBody) -> Result<Listed, String> {
    let ItemBody { key, value, kind, ts, version, expires, page } = item;
    let key = Key::new(key).map_err(|error| error.to_string())?;
    let value = value.map(|json| parse_value(&json, kind)).transpose()?;
    Ok(Listed { key, value, ts, version, expires, page })
}

/// Parses a value from JSON. Strings without a type become text. Fails with a reason.
pub(super) fn parse_value(json: &RawValue, kind: Option<TypeName>) -> Result<Value, String> {
    value_of(json, kind, usize::MAX).map_err(|error| error.to_string())
}
