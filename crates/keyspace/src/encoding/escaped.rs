//! Bytes that are not UTF-8, as text.
//!
//! The last 256 characters of Unicode, U+10FF00 to U+10FFFF, have no meaning. Those from U+10FF80
//! on stand for the bytes 0x80 to 0xff that are not part of a character. So a prefix stays a
//! prefix, unless it ends within a character. A character from this range is written byte by byte,
//! so that each text stands for other bytes.

use std::borrow::Cow;

/// The first of the characters with a meaning.
const ESCAPES: u32 = 0x0010_FF00;

/// One of the 256 characters.
///
/// # Panics
/// Never: all of them exist.
pub fn escape(number: u8) -> char {
    char::from_u32(ESCAPES + u32::from(number)).expect("all of these are characters")
}

/// The number of a character, if it is one of the 256.
pub fn escaped(character: char) -> Option<u8> {
    u32::from(character).checked_sub(ESCAPES).and_then(|number| u8::try_from(number).ok())
}

/// Appends bytes to a text.
pub fn push(bytes: &[u8], text: &mut String) {
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if escaped(character).is_none() {
                text.push(character);
            } else {
                text.extend(character.encode_utf8(&mut [0; 4]).bytes().map(escape));
            }
        }
        text.extend(chunk.invalid().iter().copied().map(escape));
    }
}

/// The text for some bytes.
pub fn to_text(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(|character| escaped(character).is_some()) => text.into(),
        _ => {
            let mut text = String::with_capacity(bytes.len() + 4);
            push(bytes, &mut text);
            text.into()
        }
    }
}

/// The bytes that a text stands for.
pub fn to_bytes(text: &str) -> Vec<u8> {
    if text.is_ascii() {
        return text.into();
    }

    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match escaped(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}
