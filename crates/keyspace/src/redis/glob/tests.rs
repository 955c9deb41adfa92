//! Patterns against their definition, and the bounds on their work.

use proptest::prelude::*;

use crate::redis::glob::*;

fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let pattern = Pattern::new(pattern, &mut Steps::default()).expect("a short pattern");
    let mut steps = Steps::default();
    let matches = pattern.matches(text, &mut steps);
    assert!(steps.0 <= pattern.steps_max(text.len()), "{steps:?}");
    matches
}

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
fn no_pattern_takes_more_than_a_few_steps_for_each_byte() {
    let run = "a".repeat(1000);
    let text = vec![b'a'; 100_000];
    for (pattern, steps_per_byte) in [
        (format!("*{run}b"), 0),
        (format!("*{run}b*"), 1),
        (format!("{}b*", "a*".repeat(500)), 1),
        (format!("*[b{}]*", "c".repeat(1000)), 2),
        (format!("*{}b*", "a?".repeat(500)), 17),
    ] {
        let pattern = Pattern::new(pattern.as_bytes(), &mut Steps::default()).expect("short");
        let mut steps = Steps::default();
        assert!(!pattern.matches(&text, &mut steps));
        assert_eq!(steps.0 / text.len(), steps_per_byte, "{pattern:?}");
    }
}

#[test]
fn a_command_that_cannot_yield_has_a_limit() {
    let mut steps = Steps::default();
    let pattern = Pattern::new(b"*b*", &mut steps).expect("a short pattern");
    let text = vec![b'a'; VALUE_BYTES_MAX];
    assert!(!pattern.matches(&text, &mut steps) && steps.check().is_ok());
    assert!(!pattern.matches(&text, &mut steps) && steps.check().is_err());
}

proptest! {
    #[test]
    fn a_star_matches_any_bytes(pattern in r"([ab*?\[\]\\^-]|\*){0,8}", text in r"[ab*\[\\]{0,8}") {
        let pattern = pattern.as_bytes();
        let text = text.as_bytes();
        let is_match = matches(pattern, text);
        prop_assert_eq!(is_match, matches_slowly(pattern, text));
        prop_assert!(!is_match || text.starts_with(&literal_prefix(pattern)));
    }

    #[test]
    fn segments_are_found_in_order(
        pattern in r"[ab?]?(\*(a|b|\?|\[\^a\]){0,3}){1,4}", text in "[ab]{0,12}",
    ) {
        let pattern = pattern.as_bytes();
        let text = text.as_bytes();
        prop_assert_eq!(matches(pattern, text), matches_slowly(pattern, text));
    }

    #[test]
    fn segments_may_be_longer_than_a_lane(
        pattern in r"(\*a{0,70}[b?]a{0,70}){1,2}\*", text in "(a{0,150}b){1,3}a{0,70}",
    ) {
        let pattern = pattern.as_bytes();
        let text = text.as_bytes();
        prop_assert_eq!(matches(pattern, text), matches_slowly(pattern, text));
    }

    #[test]
    fn an_escaped_text_matches_only_itself(text in any::<Vec<u8>>(), other in any::<Vec<u8>>()) {
        let pattern: Vec<u8> = text.iter().flat_map(|byte| [b'\\', *byte]).collect();
        prop_assert!(matches(&pattern, &text));
        prop_assert_eq!(matches(&pattern, &other), text == other);
        prop_assert_eq!(literal_prefix(&pattern), text);
    }
}
