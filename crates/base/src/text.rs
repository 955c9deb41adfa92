//! Text files as people save them: in UTF-8, or with the byte order mark of UTF-8 or UTF-16.

use std::path::Path;
use std::{fs, io};

/// Decodes a text. Fails instead of replacing any bytes.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let reason = format!("this is not valid {}; save it as UTF-8", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(text.into_owned())
}

/// Reads and [decodes](decode) a file.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&fs::read(path)?)
}
