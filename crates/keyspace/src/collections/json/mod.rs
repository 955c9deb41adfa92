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
//! Paths and commands are in the crate `sagedb-json`. `docs/decisions/json.md` has the reasons.

mod blocks;
mod canonical;

use serde::{Deserialize, Serialize, de};

use self::blocks::HEADER_BYTES;
pub use self::blocks::{Blocks, Delimiter, Lexer, Replacement};
pub use self::canonical::canonical;
pub(crate) use self::canonical::too_large;
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, List, PageSpace, encoding};
use crate::redis::budget::Budget;
use crate::redis::error::Result;
use crate::tree::Summary;

/// The name of the type in Redis: in `TYPE`, and in RDB files.
pub const REDIS_TYPE: &str = "ReJSON-RL";

/// A JSON document.
#[derive(Clone, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Json(pub(super) List);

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
        let blocks = blocks::split(&canonical(text, budget)?, Lexer::default(), budget)?;
        Ok(Self(blocks.into_iter().collect()))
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
        self.0.len()
    }

    pub(super) fn summary(&self) -> Summary {
        self.0.summary()
    }

    pub(super) fn memory(&self) -> usize {
        self.0.memory()
    }

    /// A page is always the whole document, because a range of blocks is not valid JSON.
    pub(super) fn slice(&self, from: usize, space: &mut PageSpace) -> Self {
        space.records = self.len() - from;
        self.clone()
    }

    pub(super) fn apply(&mut self, JsonMutation::Splice(splices): &JsonMutation) {
        for splice in splices {
            self.0.splice(splice.index, splice.removed, &splice.blocks);
        }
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
        self.0.iter().map(|block| block.get(HEADER_BYTES..).unwrap_or_default())
    }
}

/// Compares the texts. Where the blocks end depends on a document's history.
impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.text_bytes() == other.text_bytes()
            && (self.0 == other.0 || self.texts().flatten().eq(other.texts().flatten()))
    }
}

impl JsonMutation {
    pub(super) fn bytes(&self) -> usize {
        let Self::Splice(splices) = self;
        let blocks: usize = splices.iter().map(|splice| encoding::bytes(&splice.blocks)).sum();
        blocks + splices.len() * 3 * ELEMENT_OVERHEAD_BYTES
    }
}
