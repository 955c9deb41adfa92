//! Evaluates a path, one segment at a time.
//!
//! Only filters recurse, and the parser limits their nesting. The number of matches can grow with
//! each segment, as in `$..*..*..*`, so each match is reserved in the budget.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::rc::Rc;

use keyspace::redis::error::{CommandError, Result};

use super::pattern::Patterns;
use super::{Filter, Literal, Operand, Segment, Selector};
use crate::node::{Node, Scalar, Type, clamp_index};

/// What an evaluation computes only once, because it doesn't depend on the tested node.
#[derive(Default)]
struct Cache<'a> {
    /// The matches of the operands that begin with `$`, by their ids.
    operands: BTreeMap<usize, Rc<[Node<'a>]>>,
    /// The memory of those matches, which stays reserved.
    bytes: usize,
    patterns: Patterns,
}

/// The matches of some segments, from the node `start`.
pub(super) fn select<'a>(segments: &[Segment], start: Node<'a>) -> Result<Vec<Node<'a>>> {
    let budget = start.reader.budget;
    let reserved = budget.reserved();
    let matches = select_with(segments, start, &mut Cache::default());
    budget.set_reserved(reserved);
    matches
}

fn select_with<'a>(
    segments: &[Segment],
    start: Node<'a>,
    cache: &mut Cache<'a>,
) -> Result<Vec<Node<'a>>> {
    segments.iter().try_fold(vec![start], |nodes, segment| {
        start.reader.budget.step(0)?;
        let mut matches = Vec::new();
        for node in nodes {
            segment.selector.apply(node, &mut matches, cache)?;
            if segment.is_recursive {
                segment.selector.apply_to_descendants(node, &mut matches, cache)?;
            }
        }
        Ok(matches)
    })
}

impl Selector {
    /// Visits the descendants in the order of the text.
    fn apply_to_descendants<'a>(
        &self,
        node: Node<'a>,
        matches: &mut Vec<Node<'a>>,
        cache: &mut Cache<'a>,
    ) -> Result<()> {
        let mut ancestors = vec![node.children()];
        while let Some(children) = ancestors.last_mut() {
            if let Some(child) = children.next().transpose()? {
                self.apply(child, matches, cache)?;
                ancestors.push(child.children());
            } else {
                ancestors.pop();
            }
        }
        Ok(())
    }

    /// Adds the selected children of a node to `matches`.
    fn apply<'a>(
        &self,
        node: Node<'a>,
        matches: &mut Vec<Node<'a>>,
        cache: &mut Cache<'a>,
    ) -> Result<()> {
        let budget = node.reader.budget;
        budget.step(0)?;
        let mut add = |found: Option<Node<'a>>| match found {
            Some(found) => budget.reserve_empty_reply().map(|()| matches.push(found)),
            None => budget.step(0),
        };

        match self {
            Self::Names(names) => {
                for name in names {
                    add(node.member(name)?)?;
                }
            }
            Self::Indexes(_) | Self::Slice { .. } if node.kind() != Type::Array => {}
            Self::Indexes(indexes) => {
                for &index in indexes {
                    // As in Redis, a negative index before the start selects the first element.
                    let len = if index < 0 { node.child_count()? } else { usize::MAX };
                    add(node.child(clamp_index(index, len))?)?;
                }
            }
            Self::Slice { start, end, step } => {
                let len = node.child_count()?;
                let range = clamp_index(*start, len)..clamp_index(*end, len);
                for (at, child) in node.children_from(range.start)?.take(range.len()).enumerate() {
                    add(at.is_multiple_of(*step).then_some(child?))?;
                }
            }
            Self::Wildcard => {
                for child in node.children() {
                    add(Some(child?))?;
                }
            }
            Self::Filter(filter) => {
                for child in node.children() {
                    let child = child?;
                    let (reserved, cached) = (budget.reserved(), cache.bytes);
                    let is_accepted = filter.accepts(child, cache)?;
                    budget.set_reserved(reserved + cache.bytes - cached);
                    add(is_accepted.then_some(child))?;
                }
            }
        }
        Ok(())
    }
}

impl Filter {
    fn accepts<'a>(&self, node: Node<'a>, cache: &mut Cache<'a>) -> Result<bool> {
        node.reader.budget.step(0)?;
        match self {
            Self::Or(filters) => {
                for filter in filters {
                    if filter.accepts(node, cache)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            Self::And(filters) => {
                for filter in filters {
                    if !filter.accepts(node, cache)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            Self::Exists(operand) => Ok(operand.evaluate(node, cache)?.iter().next().is_some()),
            Self::Compare(left, holds, right) => {
                // A comparison holds if it does for any pair of values. Only `!=` holds without an
                // order, and it is the negation of `==`.
                let is_negated = holds(None);
                let (left, right) = (left.evaluate(node, cache)?, right.evaluate(node, cache)?);
                for left in left.iter() {
                    for right in right.iter() {
                        node.reader.budget.step(left.literal_bytes() + right.literal_bytes())?;
                        if holds(left.compare(right)?) != is_negated {
                            return Ok(!is_negated);
                        }
                    }
                }
                Ok(is_negated)
            }
            Self::Matches { text, pattern } => matches_pattern(text, pattern, node, cache),
        }
    }
}

/// `=~` holds if any pattern matches any text. Both must be strings.
fn matches_pattern<'a>(
    text: &Operand,
    pattern: &Operand,
    node: Node<'a>,
    cache: &mut Cache<'a>,
) -> Result<bool> {
    let budget = node.reader.budget;
    let is_literal = matches!(pattern, Operand::Literal(_));
    let (texts, patterns) = (text.evaluate(node, cache)?, pattern.evaluate(node, cache)?);

    for text in texts.iter() {
        let text = text.scalar()?;
        let Some(Scalar::String(text)) = text.as_deref() else { continue };
        for pattern in patterns.iter() {
            budget.step(pattern.literal_bytes())?;
            let pattern = pattern.scalar()?;
            let Some(Scalar::String(pattern)) = pattern.as_deref() else { continue };
            match cache.patterns.is_match(pattern, text, budget) {
                Ok(false) => {}
                // As in Redis, an invalid pattern in the document matches nothing.
                Err(CommandError::Refused(_)) if !is_literal => {}
                result => return result,
            }
        }
    }
    Ok(false)
}

/// The values of an operand.
enum Terms<'path, 'a> {
    Literal(&'path Literal),
    Matches(Vec<Node<'a>>),
    Cached(Rc<[Node<'a>]>),
}

/// One of them.
#[derive(Clone, Copy)]
enum Term<'path, 'a> {
    Literal(&'path Literal),
    Node(Node<'a>),
}

impl Operand {
    fn evaluate<'a>(&self, current: Node<'a>, cache: &mut Cache<'a>) -> Result<Terms<'_, 'a>> {
        Ok(match self {
            Self::Literal(literal) => Terms::Literal(literal),
            Self::Relative(segments) => Terms::Matches(select_with(segments, current, cache)?),
            Self::Absolute { id, segments } => {
                if !cache.operands.contains_key(id) {
                    let matches = select_with(segments, current.reader.root(), cache)?;
                    cache.bytes += size_of_val(&matches[..]);
                    cache.operands.insert(*id, matches.into());
                }
                Terms::Cached(Rc::clone(&cache.operands[id]))
            }
        })
    }
}

impl<'path, 'a> Terms<'path, 'a> {
    fn iter(&self) -> impl Iterator<Item = Term<'path, 'a>> {
        let (literal, nodes) = match self {
            Self::Literal(literal) => (Some(Term::Literal(literal)), &[][..]),
            Self::Matches(nodes) => (None, &nodes[..]),
            Self::Cached(nodes) => (None, &nodes[..]),
        };
        literal.into_iter().chain(nodes.iter().copied().map(Term::Node))
    }
}

impl<'path> Term<'path, '_> {
    /// What a comparison must charge for the term. A node pays when its text is read.
    fn literal_bytes(self) -> usize {
        if let Self::Literal(Literal { value: Scalar::String(text), .. }) = self {
            text.len()
        } else {
            0
        }
    }

    /// Arrays and objects are either equal, or have no order.
    fn compare(self, other: Self) -> Result<Option<Ordering>> {
        if let (Some(left), Some(right)) = (self.scalar()?, other.scalar()?) {
            let order = left.compare(&right);
            return if order == Some(Ordering::Equal) {
                self.break_tie(other).map(Some)
            } else {
                Ok(order)
            };
        }
        let (Self::Node(left), Self::Node(right)) = (self, other) else { return Ok(None) };
        Ok(left.equals(right)?.then_some(Ordering::Equal))
    }

    /// The order of two scalars that seem equal. Long integers may only have been rounded alike.
    fn break_tie(self, other: Self) -> Result<Ordering> {
        let digits = |term| match term {
            Self::Literal(literal) => Ok(literal.digits.clone().map(String::into_bytes)),
            Self::Node(node) => node.long_integer().map(|text| text.map(Cow::into_owned)),
        };
        let (Some(left), Some(right)) = (digits(self)?, digits(other)?) else {
            return Ok(Ordering::Equal);
        };

        let order = (left.len(), &left).cmp(&(right.len(), &right));
        Ok(if left.starts_with(b"-") { order.reverse() } else { order })
    }

    fn scalar(self) -> Result<Option<Cow<'path, Scalar>>> {
        match self {
            Self::Literal(literal) => Ok(Some(Cow::Borrowed(&literal.value))),
            Self::Node(node) => Ok(node.scalar()?.map(Cow::Owned)),
        }
    }
}
