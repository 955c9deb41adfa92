//! JSON documents: their canonical text, in a sequence of blocks.
//!
//! ```text
//! JSON.SET k $ '{ "tags": ["red", "green"], "visits": 9 }'
//!
//!   {"tags":["re │ d","green"], │ "visits":9}        real blocks have up to 960 bytes
//!
//! JSON.NUMINCRBY k $.visits 1       logs: replace block 2 with  "visits":10}
//! ```
//!
//! To the log, to snapshots and to moves, a document is a list of blocks, so a replica parses no
//! JSON. To HTTP, backups and RDB files, it is one text without pages, like a string.
//!
//! Paths and commands are in the crate `sagedb-json`. `docs/decisions/storage.md` has the reasons.

mod blocks;
mod canonical;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize, de};

pub use self::blocks::{Blocks, Delimiter, Lexer, Replacement};
use self::blocks::{HEADER_BYTES, Header};
pub(crate) use self::canonical::too_large;
pub use self::canonical::{Numbers, canonical};
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, List, PageSpace, encoding};
use crate::redis::budget::Budget;
use crate::redis::error::Result;
use crate::tree::Summary;

/// The name of the type in Redis: in `TYPE`, and in RDB files.
pub const REDIS_TYPE: &str = "ReJSON-RL";

/// A document with more blocks keeps their headers decoded.
const FEW_BLOCKS_MAX: usize = 8;
/// After more splices, decoding all headers again is faster than following each splice.
const FEW_SPLICES_MAX: usize = 16;

/// A JSON document.
#[derive(Clone, Eq, Default, Serialize, Deserialize)]
#[serde(from = "List", into = "List")]
pub struct Json {
    pub(super) blocks: List,
    /// The headers of a large document, side by side. A path skips blocks without loading them.
    headers: Option<Arc<Vec<Header>>>,
}

/// A change of a [`Json`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JsonMutation {
    /// Applies splices, one after the other.
    Splice(#[serde(deserialize_with = "encoding::decode")] Vec<BlockSplice>),
}

/// Replaces `removed` blocks from `index` on with others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockSplice {
    pub(super) index: usize,
    pub(super) removed: usize,
    #[serde(deserialize_with = "encoding::decode")]
    pub(super) blocks: Vec<Element>,
}

impl Json {
    /// Parses any JSON text.
    ///
    /// # Errors
    /// As [`canonical()`].
    pub fn parse(text: &[u8], budget: &Budget) -> Result<Self> {
        Self::parse_with(text, Numbers::Canonical, budget)
    }

    /// The same, with a choice of how numbers are spelled. A stored document has canonical ones.
    ///
    /// # Errors
    /// As [`canonical()`].
    pub fn parse_with(text: &[u8], numbers: Numbers, budget: &Budget) -> Result<Self> {
        let blocks = blocks::split(&canonical(text, numbers, budget)?, Lexer::default(), budget)?;
        Ok(List::from_iter(blocks).into())
    }

    /// The canonical text.
    pub fn text(&self) -> Vec<u8> {
        let mut text = Vec::new();
        self.render_json(&mut text);
        text
    }

    /// The length of the canonical text, in bytes.
    pub fn text_bytes(&self) -> usize {
        self.summary().bytes.saturating_sub(HEADER_BYTES * self.len())
    }

    /// The number of blocks.
    pub(super) fn len(&self) -> usize {
        self.blocks.len()
    }

    pub(super) fn summary(&self) -> Summary {
        self.blocks.summary()
    }

    pub(super) fn memory(&self) -> usize {
        self.blocks.memory()
            + self.headers.as_deref().map_or(0, |headers| size_of_val(&headers[..]))
    }

    /// A page is always the whole document, because a range of blocks is not valid JSON.
    pub(super) fn slice(&self, from: usize, space: &mut PageSpace) -> Self {
        space.records = self.len() - from;
        self.clone()
    }

    /// Applies a mutation.
    pub fn apply(&mut self, JsonMutation::Splice(splices): &JsonMutation) {
        for splice in splices {
            self.blocks.splice(splice.index, splice.removed, &splice.blocks);
        }

        self.headers = match &self.headers {
            Some(old) if splices.len() <= FEW_SPLICES_MAX && self.len() > FEW_BLOCKS_MAX => {
                let mut headers = Vec::with_capacity(old.len().max(self.len()));
                headers.extend_from_slice(old);
                for splice in splices {
                    Header::splice(&mut headers, splice);
                }
                headers.shrink_to(2 * self.len());
                Some(Arc::new(headers))
            }
            _ => headers_if_large(&self.blocks),
        };
    }

    pub(super) fn render_json(&self, json: &mut Vec<u8>) {
        json.reserve(self.text_bytes());
        for text in self.texts() {
            json.extend_from_slice(text);
        }
    }

    pub(super) fn parse_json(json: &str) -> serde_json::Result<Self> {
        Self::parse(json.as_bytes(), &Budget::until(None))
            .map_err(|error| de::Error::custom(error.into_text().trim_start_matches("ERR ")))
    }

    fn texts(&self) -> impl Iterator<Item = &[u8]> {
        self.blocks.iter().map(|block| block.get(HEADER_BYTES..).unwrap_or_default())
    }
}

fn headers_if_large(blocks: &List) -> Option<Arc<Vec<Header>>> {
    (blocks.len() > FEW_BLOCKS_MAX).then(|| Header::decode_all(blocks).into())
}

impl From<List> for Json {
    fn from(blocks: List) -> Self {
        Self { headers: headers_if_large(&blocks), blocks }
    }
}

impl From<Json> for List {
    fn from(document: Json) -> Self {
        document.blocks
    }
}

impl fmt::Debug for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Json").field(&self.blocks).finish()
    }
}

/// Compares the texts. Where the blocks end depends on a document's history.
impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.text_bytes() == other.text_bytes()
            && (self.blocks == other.blocks || self.texts().flatten().eq(other.texts().flatten()))
    }
}

impl JsonMutation {
    pub(super) fn bytes(&self) -> usize {
        let Self::Splice(splices) = self;
        let blocks: usize = splices.iter().map(|splice| encoding::bytes(&splice.blocks)).sum();
        blocks + splices.len() * 3 * ELEMENT_OVERHEAD_BYTES
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn splice() -> impl Strategy<Value = BlockSplice> {
        let block = vec(any::<u8>(), 0..12).prop_map(|bytes| Element::from(&bytes[..]));
        (0..30_usize, 0..5_usize, vec(block, 0..5))
            .prop_map(|(index, removed, blocks)| BlockSplice { index, removed, blocks })
    }

    proptest! {
        #[test]
        fn the_headers_follow_any_splices(mutations in vec(vec(splice(), 0..20), 0..6)) {
            let mut document = Json::default();
            for splices in mutations {
                document.apply(&JsonMutation::Splice(splices));
                prop_assert_eq!(&document.headers, &headers_if_large(&document.blocks));
            }
        }
    }
}
