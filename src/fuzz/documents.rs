//! The fuzz target for JSON documents and paths.

use keyspace::collections::Json;
use keyspace::redis::budget::Budget;
use sagedb_json::{Path, Reader};
use sagedb_protocol::fuzz::{AllocationGuard, Decoded, allowed, round_trip};

/// A short path can have any number of matches, so its evaluation ends after this many steps.
const STEPS_MAX: usize = 2000;
/// The memory of that many matches, in bytes.
const MATCHES_BYTES_MAX: usize = 256 * STEPS_MAX;

/// Parses the first line as a path and the rest as a document, and selects the matches.
///
/// # Panics
/// If a parser breaks a rule, or a match is not valid JSON.
pub fn json(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    let decode = |bytes: &[u8]| {
        let (line, text) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')?);
        let document = Json::parse(text, &Budget::until(None));
        let path = Path::parse(line).ok()?;
        let document = document.ok()?;

        let budget = Budget::of_steps(STEPS_MAX);
        let reader = Reader::new(&document, &budget).ok()?;
        for node in path.select(&reader).ok()? {
            keyspace::encoding::json::check(&node.text().ok()?).expect("a match is valid JSON");
        }
        Some((line.to_vec(), document.text()))
    };
    let encode = |(path, text): &(Vec<u8>, Vec<u8>)| [&path[..], &text[..]].join(&b'\n');
    round_trip(bytes, watch, MATCHES_BYTES_MAX + allowed(bytes.len()), decode, encode)
}
