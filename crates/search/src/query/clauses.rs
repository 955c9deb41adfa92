//! Parses the leaves of a query that select terms: words, tags, numbers and points.

use std::ops::Range;

use bytes::Bytes;
use keyspace::commands::{Point, Shape};
use keyspace::encoding::{escaped, number};
use keyspace::redis::error::{CommandError, Result};

use super::parser::{Parser, wrong_type};
use super::selector::{Selector, Test};
use super::{Dialect, Node, Proximity};
use crate::arguments::{bad_arguments, keyword, number_in, plain, shown};
use crate::document::terms::{self, Dictionary, Term};
use crate::schema::{Field, FieldMask, FieldType};
use crate::text::{self, is_separator, lowercase, unescape};

/// The most edits of a fuzzy word, as in Redis.
const EDITS_MAX: usize = 3;
const FUZZY_BYTES_MAX: usize = 256;

/// A word or a tag, with its escapes removed, and the stars around it.
struct Affixed {
    has_star_before: bool,
    text: String,
    has_star_after: bool,
}

impl Affixed {
    fn is_exact(&self) -> bool {
        !self.has_star_before && !self.has_star_after
    }

    fn into_terms(self, dictionary: Dictionary) -> (Range<Term>, Option<Test>) {
        match (self.has_star_before, self.has_star_after) {
            (false, false) => (dictionary.exactly(&self.text), None),
            (false, true) => (dictionary.starting_with(&self.text), None),
            (true, false) => (dictionary.starting_with(""), Some(Test::Suffix(self.text))),
            (true, true) => (dictionary.starting_with(""), Some(Test::Infix(self.text))),
        }
    }
}

impl Parser<'_> {
    /// A word, a phrase, a pattern, or `*`.
    pub(super) fn text(&mut self) -> Result<Option<Node>> {
        if self.scanner.rest.starts_with('%') {
            return self.fuzzy().map(Some);
        }
        if !self.scanner.is_at_word_w()
            && let Some(pattern) = self.pattern()?
        {
            return self.wildcard(Dictionary::Words, lowercase(&pattern)).map(Some);
        }

        let has_star_before = self.scanner.adjacent("*");
        let begins_word = |next| !is_separator(next) || "$\"".contains(next);
        let has_word =
            self.scanner.rest.starts_with(begins_word) || self.scanner.is_at_single_quoted_phrase();
        if has_star_before && !has_word {
            return Ok(Some(Node::All));
        }

        let is_parameter = self.scanner.rest.starts_with('$');
        let quoted = self.scanner.quoted();
        let text = match quoted {
            Some(quoted) => lowercase(&unescape(quoted)),
            None => self.word()?,
        };
        let word = Affixed { has_star_before, text, has_star_after: self.scanner.adjacent("*") };

        if !word.is_exact() {
            let (range, affix) = word.into_terms(Dictionary::Words);
            return self.select(Dictionary::Words, vec![range], affix).map(Some);
        }

        if word.text.is_empty() {
            if self.scope & self.schema.text_fields(|field| field.flags.index_empty) == 0 {
                return Err(needs_index_empty());
            }
            return self.exactly(Dictionary::Words, "").map(Some);
        }

        match quoted {
            Some(phrase) => self.phrase(phrase).map(Some),
            // The value of a parameter must not remove a condition.
            None if !is_parameter && self.schema.is_stop_word(&word.text) => Ok(None),
            None => self.with_stems(&word.text).map(Some),
        }
    }

    /// A word or a parameter, in lower case.
    fn word(&mut self) -> Result<String> {
        if self.scanner.adjacent("$") {
            return Ok(lowercase(&unescape(&escaped::to_text(self.next_parameter()?))));
        }
        Ok(lowercase(&self.scanner.word()?))
    }

    fn with_stems(&mut self, word: &str) -> Result<Node> {
        let exact = self.exactly(Dictionary::Words, word)?;
        if self.options.is_verbatim {
            return Ok(exact);
        }

        let stem = self.options.language.unwrap_or(self.schema.language).stem(word);
        let outer = self.scope;
        self.scope &= self.stemmed;
        let mut forms = vec![exact, self.exactly(Dictionary::Stems, &stem)?];
        if stem != word {
            forms.push(self.exactly(Dictionary::Words, &stem)?);
        }
        self.scope = outer;
        Ok(Node::Or(forms))
    }

    fn phrase(&mut self, phrase: &str) -> Result<Node> {
        let mut words = Vec::new();
        for word in text::words(phrase).filter(|word| !self.schema.is_stop_word(word)) {
            words.push(self.exactly(Dictionary::Words, &word)?);
        }

        if words.len() > 1 {
            return Ok(Node::And(words, Proximity { slop: Some(0), is_ordered: true }));
        }
        Ok(words.pop().unwrap_or(Node::NOTHING))
    }

    fn fuzzy(&mut self) -> Result<Node> {
        let mut edits = 0;
        while edits < EDITS_MAX && self.scanner.accept("%") {
            edits += 1;
        }
        let word = self.word()?;
        (0..edits).try_for_each(|_| self.scanner.expect("%"))?;

        if word.len() > FUZZY_BYTES_MAX {
            return Err(CommandError::error(format!(
                "a fuzzy word can have at most {FUZZY_BYTES_MAX} bytes"
            )));
        }
        let test = Test::Fuzzy { word: word.chars().collect(), edits };
        self.select(Dictionary::Words, vec![Dictionary::Words.starting_with("")], Some(test))
    }

    /// The pattern of `w'…'` or `w'$name'`, if that is next.
    fn pattern(&mut self) -> Result<Option<String>> {
        let Some(pattern) = self.scanner.wildcard() else { return Ok(None) };
        Ok(Some(match pattern.strip_prefix('$') {
            Some(name) => escaped::to_text(self.parameter(name)?).into(),
            None => pattern.into(),
        }))
    }

    fn wildcard(&mut self, dictionary: Dictionary, pattern: String) -> Result<Node> {
        let prefix = pattern.split(['*', '?', '\\']).next().unwrap_or_default();
        let range = dictionary.starting_with(prefix);
        self.select(dictionary, vec![range], Some(Test::Wildcard(pattern)))
    }

    /// What follows `@field:{`.
    pub(super) fn tags(&mut self, field: &Field) -> Result<Node> {
        if !matches!(field.kind, FieldType::Tag { .. }) {
            return Err(wrong_type(field, "TAG"));
        }

        // All plain tags share one selector, so that a long list takes one binary search.
        let dictionary = Dictionary::Tags(field.number);
        let mut plain = Vec::new();
        let mut nodes = Vec::new();
        loop {
            self.charge(size_of::<Range<Term>>())?;
            self.scanner.skip_space();
            if let Some(pattern) = self.pattern()? {
                nodes.push(self.wildcard(dictionary, field.normalize_tag(&pattern))?);
            } else {
                match self.tag(field)?.into_terms(dictionary) {
                    (range, None) => plain.push(range),
                    (range, test) => nodes.push(self.select(dictionary, vec![range], test)?),
                }
            }
            if !self.scanner.accept("|") {
                break;
            }
        }

        self.scanner.expect("}")?;
        nodes.push(self.select(dictionary, plain, None)?);
        Ok(Node::Or(nodes))
    }

    fn tag(&mut self, field: &Field) -> Result<Affixed> {
        let has_star_before = self.scanner.adjacent("*");
        let text = match self.scanner.quoted() {
            Some(quoted) => unescape(quoted),
            None => self.tag_words()?,
        };

        let text = field.normalize_tag(&text);
        let tag = Affixed { has_star_before, text, has_star_after: self.scanner.adjacent("*") };
        if tag.is_exact() && tag.text.is_empty() && !field.flags.index_empty {
            return Err(needs_index_empty());
        }
        Ok(tag)
    }

    /// A tag without quotes. Each of its words may be a parameter, as in `dark $color`.
    fn tag_words(&mut self) -> Result<String> {
        const ENDS: [char; 4] = ['{', '|', '}', '*'];

        // Otherwise, `under $100` is an ordinary tag.
        let expects_parameters =
            self.options.dialect == Dialect::Two || !self.options.parameters.is_empty();

        let mut text = String::new();
        loop {
            let name = self.scanner.rest.strip_prefix('$').unwrap_or_default();
            let may_be_parameter = text.is_empty() || expects_parameters;
            if may_be_parameter && name.starts_with(|first| !is_separator(first)) {
                self.scanner.adjacent("$");
                text.push_str(&escaped::to_text(self.next_parameter()?));
            } else {
                let is_end = |next: char| next.is_ascii_whitespace() || ENDS.contains(&next);
                text.push_str(&unescape(self.scanner.until(is_end)?));
            }

            // White space is part of the tag only between two words.
            let after_word = self.scanner.rest;
            self.scanner.skip_space();
            let space = &after_word[..after_word.len() - self.scanner.rest.len()];
            if space.is_empty() || self.scanner.rest.starts_with(ENDS) {
                return Ok(text);
            }
            text.push_str(space);
        }
    }

    /// What follows `ismissing(@`.
    pub(super) fn missing(&mut self) -> Result<Node> {
        let field = self.next_field()?;
        self.scanner.expect(")")?;
        if !field.flags.index_missing {
            return Err(CommandError::error(format!(
                "'ismissing' requires field '{}' to be defined with 'INDEXMISSING'",
                field.name
            )));
        }
        self.exactly(Dictionary::Missing(field.number), "")
    }

    /// What follows `@field:[`, for numbers and points.
    pub(super) fn brackets(&mut self, field: &Field) -> Result<Node> {
        let mut values = Vec::new();
        while !self.scanner.accept("]") {
            values.push(self.value()?);
            self.scanner.accept(",");
        }
        self.range(field, &values.iter().map(String::as_bytes).collect::<Vec<_>>())
    }

    /// The arguments of `FILTER` or `GEOFILTER`.
    pub(super) fn filter(&mut self, arguments: &[Bytes]) -> Result<Node> {
        let field = self.field(&arguments[0])?;
        self.range(field, &arguments[1..].iter().map(Bytes::as_ref).collect::<Vec<_>>())
    }

    /// An operator such as `>=` and a number, if they are next.
    pub(super) fn comparison(&mut self, field: &Field) -> Result<Option<Node>> {
        let mut operators = ["==", "!=", "<=", ">=", "<", ">"].into_iter();
        let Some(operator) = operators.find(|operator| self.scanner.accept(operator)) else {
            return Ok(None);
        };

        let value = self.value()?;
        let excluded = format!("({value}");
        let mut between =
            |min: &str, max: &str| self.range(field, &[min.as_bytes(), max.as_bytes()]);
        Ok(Some(match operator {
            "==" => between(&value, &value)?,
            "!=" => Node::Not(between(&value, &value)?.into()),
            "<=" => between("-inf", &value)?,
            ">=" => between(&value, "inf")?,
            "<" => between("-inf", &excluded)?,
            _ => between(&excluded, "inf")?,
        }))
    }

    fn range(&mut self, field: &Field, values: &[&[u8]]) -> Result<Node> {
        let numbers = Dictionary::Numbers(field.number);
        let term = |number| numbers.number(number).to_vec();
        match (field.kind, values) {
            (FieldType::Numeric, [value]) => self.range(field, &[value, value]),
            (FieldType::Numeric, [min, max]) => {
                let mut range = term(bound(min)?)..term(bound(max)?);
                if min.starts_with(b"(") {
                    range.start = terms::after(&range.start);
                }
                if !max.starts_with(b"(") {
                    range.end = terms::after(&range.end);
                }
                self.select(numbers, vec![range], None)
            }
            (FieldType::Geo, [longitude, latitude, radius, unit]) => {
                let centre = Point { longitude: bound(longitude)?, latitude: bound(latitude)? };
                if !centre.is_valid() {
                    return Err(CommandError::error("Invalid GeoFilter lat/lon"));
                }
                let radius = number_in("the radius", radius, 0.0..=f64::MAX)? * metres(unit)?;

                let cells = centre.cover(Shape::Circle { radius }).into_iter();
                let ranges = cells.map(|cell| term(cell.start)..term(cell.end));
                self.select(numbers, ranges.collect(), Some(Test::Circle { centre, radius }))
            }
            (_, [_] | [_, _]) => Err(wrong_type(field, "NUMERIC")),
            (_, [_, _, _, _]) => Err(wrong_type(field, "GEO")),
            _ => Err(self.scanner.error()),
        }
    }

    pub(super) fn exactly(&mut self, dictionary: Dictionary, text: &str) -> Result<Node> {
        self.select(dictionary, vec![dictionary.exactly(text)], None)
    }

    fn select(
        &mut self,
        dictionary: Dictionary,
        ranges: Vec<Range<Term>>,
        test: Option<Test>,
    ) -> Result<Node> {
        let bounds: usize = ranges.iter().map(|range| range.start.len() + range.end.len()).sum();
        self.charge(size_of::<Node>() + size_of_val(&ranges[..]) + bounds)?;

        let is_text = matches!(dictionary, Dictionary::Words | Dictionary::Stems);
        self.has_text |= is_text;
        let fields: Option<FieldMask> = is_text.then_some(self.scope);
        Ok(Node::Terms(Selector::new(dictionary, ranges, test, fields)))
    }
}

/// A number, which may follow the `(` of an exclusive bound.
fn bound(text: &[u8]) -> Result<f64> {
    let number = number::float(text.strip_prefix(b"(").unwrap_or(text));
    number.ok_or_else(|| plain(format!("Syntax error: `{}` is not a number", shown(text))))
}

fn metres(unit: &[u8]) -> Result<f64> {
    match keyword(unit).as_str() {
        "M" => Ok(1.0),
        "KM" => Ok(1000.0),
        "MI" => Ok(1609.34),
        "FT" => Ok(0.3048),
        _ => Err(bad_arguments("the unit", "expected m, km, mi or ft")),
    }
}

fn needs_index_empty() -> CommandError {
    CommandError::error(
        "Use `INDEXEMPTY` in field creation in order to index and query for empty strings",
    )
}
