//! What the binary and JSON encodings of hashes, lists and sets share.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element};
use crate::encoding::bounded::bounded;
use crate::encoding::escaped;
use crate::limits::ELEMENTS_MAX;

/// Bytes that are encoded like an [`Element`].
pub(super) struct Borrowed<'a>(pub(super) &'a [u8]);

impl Serialize for Borrowed<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// A list with these items.
pub(super) struct SerializeIter<F>(pub(super) F);

impl<F: Fn() -> I, I: ExactSizeIterator<Item: Serialize>> Serialize for SerializeIter<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0())
    }
}

/// A table as it is decoded: whether it has the large encoding, and its items.
#[derive(Deserialize)]
#[serde(bound = "T: Deserialize<'de>")]
pub(super) struct DecodedTable<T>(
    pub(super) bool,
    #[serde(deserialize_with = "decode")] pub(super) Vec<T>,
);

/// Decodes a list of at most [`ELEMENTS_MAX`] items.
pub(super) fn decode<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    bounded::<_, _, ELEMENTS_MAX>(deserializer)
}

/// An upper bound of the encoding of these elements, in bytes.
pub(super) fn bytes(elements: &[Element]) -> usize {
    elements.iter().map(|element| element.len() + ELEMENT_OVERHEAD_BYTES).sum()
}

/// Appends a JSON array of strings. Bytes that are not UTF-8 are [`escaped`].
pub(super) fn render_array<'a>(elements: impl Iterator<Item = &'a [u8]>, json: &mut Vec<u8>) {
    let texts = elements.map(escaped::to_text);
    serde_json::Serializer::new(json).collect_seq(texts).expect("text has a JSON form");
}

/// Parses what [`render_array`] has written.
pub(super) fn parse_array<C: FromIterator<Element>>(json: &str) -> serde_json::Result<C> {
    Ok(serde_json::from_str::<Vec<String>>(json)?.iter().map(|text| unescape(text)).collect())
}

/// The element that a JSON string stands for.
pub(super) fn unescape(text: &str) -> Element {
    Element::from(&escaped::to_bytes(text)[..])
}

#[cfg(test)]
pub(super) mod testing {
    use proptest::prelude::*;

    use crate::collections::{Collection, Element};

    /// Few distinct elements: empty, inline, shared, and not UTF-8.
    pub(crate) fn element() -> impl Strategy<Value = Element> {
        let byte = prop::sample::select(&b"a\"\0\xff"[..]);
        (byte, 0..5_usize).prop_map(|(byte, length)| Element::from(&vec![byte; length * 9][..]))
    }

    /// Both encodings rebuild the collection, and with it its summary.
    pub(crate) fn assert_round_trips(collection: impl Into<Collection>) {
        let collection = collection.into();
        let encoded = postcard::to_stdvec(&collection).expect("encoded");
        assert!(encoded.len() <= collection.bytes() + 4);
        assert_eq!(postcard::from_bytes::<Collection>(&encoded).expect("decoded"), collection);
        let mut json = Vec::new();
        collection.render_json(&mut json);
        let json = String::from_utf8(json).expect("text");
        assert_eq!(Collection::parse_json(collection.kind(), &json).expect("parsed"), collection);
    }
}
