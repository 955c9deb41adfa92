//! The schemas, documents and queries of indexes.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    sagedb_search::fuzz::commands(bytes);
});
