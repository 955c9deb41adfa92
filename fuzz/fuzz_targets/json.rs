//! JSON documents and paths.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    sagedb::fuzz::json(bytes, &sagedb_fuzz::counting);
});
