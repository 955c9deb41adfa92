//! The RDB files of Redis.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    sagedb::fuzz::rdb(bytes, &sagedb_fuzz::counting);
});
