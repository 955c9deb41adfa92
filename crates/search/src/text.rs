//! Splits text into words, and finds their stems. Documents and queries share these rules.
//!
//! ```text
//! The user_id of ann\@mail, Running!   ──▶   user_id   ann@mail   running (stem: run)
//! ```

use std::borrow::Cow;
use std::iter;

use keyspace::redis::error::{CommandError, Result};
use rust_stemmers::{Algorithm, Stemmer};

use crate::arguments::shown;

/// A longer word is its own stem. Some stemmers take quadratic time.
const STEMMED_BYTES_MAX: usize = 64;

/// Greek is left out, because its stemmer panics on some words (snowballstem/snowball#204).
const LANGUAGES: &[(&str, Algorithm)] = &[
    ("english", Algorithm::English),
    ("arabic", Algorithm::Arabic),
    ("danish", Algorithm::Danish),
    ("dutch", Algorithm::Dutch),
    ("finnish", Algorithm::Finnish),
    ("french", Algorithm::French),
    ("german", Algorithm::German),
    ("hungarian", Algorithm::Hungarian),
    ("italian", Algorithm::Italian),
    ("norwegian", Algorithm::Norwegian),
    ("portuguese", Algorithm::Portuguese),
    ("romanian", Algorithm::Romanian),
    ("russian", Algorithm::Russian),
    ("spanish", Algorithm::Spanish),
    ("swedish", Algorithm::Swedish),
    ("tamil", Algorithm::Tamil),
    ("turkish", Algorithm::Turkish),
];

/// An index in [`LANGUAGES`]. The default is English.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Language(usize);

impl Language {
    pub(crate) fn parse(name: &[u8]) -> Result<Self> {
        match LANGUAGES.iter().position(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes())) {
            Some(index) => Ok(Self(index)),
            None => {
                Err(CommandError::error(format!("language `{}` is not supported", shown(name))))
            }
        }
    }

    pub(crate) fn name(self) -> &'static str {
        LANGUAGES[self.0].0
    }

    /// The stem of a word in lower case.
    pub(crate) fn stem(self, word: &str) -> Cow<'_, str> {
        if word.len() > STEMMED_BYTES_MAX {
            return word.into();
        }
        Stemmer::create(LANGUAGES[self.0].1).stem(word)
    }
}

/// The words of a text, in lower case.
pub(crate) fn words(mut text: &str) -> impl Iterator<Item = Cow<'_, str>> {
    iter::from_fn(move || {
        text = text.trim_start_matches(is_separator);
        if text.is_empty() {
            return None;
        }

        let word = take_until(&mut text, is_separator);
        let is_plain = word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        Some(if is_plain { word.into() } else { lowercase(&unescape(word)).into() })
    })
}

/// Whether a word is one of Redis's default stop words.
#[rustfmt::skip]
pub(crate) fn is_default_stop_word(word: &str) -> bool {
    matches!(
        word,
        "a" | "an" | "and" | "are" | "as" | "at" | "be" | "but" | "by" | "for" | "if" | "in"
            | "into" | "is" | "it" | "no" | "not" | "of" | "on" | "or" | "such" | "that" | "the"
            | "their" | "then" | "there" | "these" | "they" | "this" | "to" | "was" | "will" | "with"
    )
}

pub(crate) fn is_separator(character: char) -> bool {
    character.is_ascii() && !character.is_ascii_alphanumeric() && !matches!(character, '_' | '\\')
}

/// Removes and returns the text before the first end that no backslash escapes.
pub(crate) fn take_until<'a>(text: &mut &'a str, is_end: impl Fn(char) -> bool) -> &'a str {
    let mut is_escaped = false;
    let end = text.find(|character| {
        let ends = !is_escaped && is_end(character);
        is_escaped = !is_escaped && character == '\\';
        ends
    });

    let (taken, rest) = text.split_at(end.unwrap_or(text.len()));
    #[cfg(test)]
    crate::tests::count_scanned(taken.len());
    *text = rest;
    taken
}

/// Removes each backslash that escapes punctuation or white space.
pub(crate) fn unescape(text: &str) -> String {
    let needs_escape = |next: &char| next.is_ascii() && !next.is_ascii_alphanumeric();
    let mut plain = String::with_capacity(text.len());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' => plain.push(characters.next_if(needs_escape).unwrap_or('\\')),
            _ => plain.push(character),
        }
    }
    plain
}

/// Unlike [`str::to_lowercase`], this ignores the context, so a prefix stays a prefix.
pub(crate) fn lowercase(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    text.chars().flat_map(char::to_lowercase).collect()
}
