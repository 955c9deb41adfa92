//! Patterns of Redis, as in `KEYS h[ae]llo*`.
//!
//! | pattern | matches |
//! |---|---|
//! | `*` | any bytes, or none |
//! | `?` | any byte |
//! | `[a-cx]` | one of these bytes |
//! | `[^a-cx]` | any other byte |
//! | `\*` | `*` itself |

use crate::resp::fault::Fault;
use crate::types::limits::ELEMENTS_BYTES_MAX;

/// The longest pattern, in bytes. Matching takes up to this many steps for each byte of a text.
const PATTERN_BYTES_MAX: usize = 1024;
/// The most steps of a [`matcher`]. They suffice to search the longest value for a word.
const STEPS_MAX: usize = 2 * ELEMENTS_BYTES_MAX;

/// Fails if a pattern is too long.
pub(super) fn check(pattern: &[u8]) -> Result<(), Fault> {
    if pattern.len() <= PATTERN_BYTES_MAX {
        return Ok(());
    }
    Err(Fault::error(format!("a pattern can have at most {PATTERN_BYTES_MAX} bytes")))
}

/// Whether all of `text` matches. Takes at most `text.len() * pattern.len()` steps.
pub(super) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    matches_within(pattern, text, &mut { usize::MAX }) == Some(true)
}

/// The same for a command that matches many texts without a pause. It fails once they have taken
/// [`STEPS_MAX`] together.
pub(super) fn matcher(pattern: &[u8]) -> impl FnMut(&[u8]) -> Result<bool, Fault> {
    let mut steps = STEPS_MAX;
    move |text| {
        let too_slow = || Fault::error("matching takes too long; use a simpler pattern");
        matches_within(pattern, text, &mut steps).ok_or_else(too_slow)
    }
}

/// Returns `None` if it needs more steps. Each step looks at one byte of the pattern.
fn matches_within(mut pattern: &[u8], mut text: &[u8], steps: &mut usize) -> Option<bool> {
    // The pattern after the last `*`, and the text where it was tried last.
    let mut tried = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            *steps = steps.checked_sub(1)?;
            pattern = rest;
            tried = Some((rest, text));
            continue;
        }
        let Some((byte, after)) = text.split_first() else { return Some(pattern.is_empty()) };
        let (is_match, rest) = match_byte(pattern, *byte);
        *steps = steps.checked_sub(pattern.len() - rest.len())?;
        if is_match {
            (pattern, text) = (rest, after);
            continue;
        }
        // An earlier `*` needs no second try: what follows it has matched as early as possible.
        let Some((rest, [_, later @ ..])) = tried else { return Some(false) };
        (pattern, text) = (rest, later);
        tried = Some((rest, later));
    }
}

/// The bytes with which every match begins.
pub(super) fn literal_prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    while let [b'\\', byte, rest @ ..] | [byte, rest @ ..] = pattern {
        if pattern[0] != b'\\' && b"*?[".contains(byte) {
            break;
        }
        prefix.push(*byte);
        pattern = rest;
    }
    prefix
}

/// Matches a byte with the first part of a pattern, and returns the rest of the pattern.
fn match_byte(pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    match pattern {
        [] => (false, pattern),
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', rest @ ..] => {
            let (matches, rest) = match_set(rest, byte);
            (!matches, rest)
        }
        [b'[', rest @ ..] => match_set(rest, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
    }
}

/// Whether a set has a byte, and the pattern after its `]`. As in Redis, a set may lack its end.
fn match_set(mut set: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut matches = false;
    loop {
        let (from, to, rest) = match set {
            [] => return (matches, set),
            [b']', rest @ ..] => return (matches, rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        matches |= (from.min(to)..=from.max(to)).contains(&&byte);
        set = rest;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The definition, which takes exponential time.
    fn matches_slowly(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([b'*', rest @ ..], _) => {
                (0..=text.len()).any(|skipped| matches_slowly(rest, &text[skipped..]))
            }
            (_, []) => pattern.is_empty(),
            (_, [byte, after @ ..]) => {
                let (is_match, rest) = match_byte(pattern, *byte);
                is_match && matches_slowly(rest, after)
            }
        }
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, yes, no) in [
            ("", &[""][..], &["a"][..]),
            ("*", &["", "a", "a*b"], &[]),
            ("h?llo", &["hello", "h?llo"], &["hllo", "heello", "hello "]),
            ("h*llo", &["hllo", "heeeello", "hllollo"], &["hll", "ahllo"]),
            ("h[ae]llo", &["hello", "hallo"], &["hillo", "hllo", "h[llo"]),
            ("h[^e]llo", &["hallo", "h^llo"], &["hello", "hllo"]),
            ("h[c-a]llo", &["hallo", "hbllo"], &["hdllo", "h-llo"]),
            (r"[\]\-x]", &["]", "-", "x"], &[r"\", "a"]),
            (r"\*\\", &[r"*\"], &[r"a\", r"\*\\"]),
            (r"a\", &[r"a\"], &["a"]),
            ("[ab", &["a", "b"], &["[", "c", "ab"]),
        ] {
            for text in yes {
                assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
            for text in no {
                assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
        }
    }

    #[test]
    fn many_stars_take_no_exponential_time() {
        assert!(!matches("a*".repeat(2000).as_bytes(), "a".repeat(1999).as_bytes()));
        assert!(!matches(
            format!("{}b", "a*".repeat(2000)).as_bytes(),
            "a".repeat(4000).as_bytes()
        ));
    }

    #[test]
    fn the_texts_of_a_matcher_share_its_steps() {
        let pattern = format!("*[{}]", "b".repeat(1000));
        let (mut matcher, text) = (matcher(pattern.as_bytes()), vec![b'a'; STEPS_MAX / 1500]);
        assert_eq!(matcher(&text), Ok(false));
        assert!(matcher(&text).is_err());
    }

    proptest! {
        #[test]
        fn a_star_matches_any_bytes(pattern in r"[ab*?\[\]\\^-]{0,8}", text in r"[ab*\[\\]{0,8}") {
            let (pattern, text) = (pattern.as_bytes(), text.as_bytes());
            let is_match = matches(pattern, text);
            prop_assert_eq!(is_match, matches_slowly(pattern, text));
            prop_assert!(!is_match || text.starts_with(&literal_prefix(pattern)));
        }

        #[test]
        fn an_escaped_text_matches_only_itself(text in any::<Vec<u8>>(), other in any::<Vec<u8>>()) {
            let pattern: Vec<u8> = text.iter().flat_map(|byte| [b'\\', *byte]).collect();
            prop_assert!(matches(&pattern, &text));
            prop_assert_eq!(matches(&pattern, &other), text == other);
            prop_assert_eq!(literal_prefix(&pattern), text);
        }
    }
}
