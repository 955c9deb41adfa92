//! Evaluates a path, one segment at a time.
//!
//! Only filters recurse, and the parser limits their nesting. The number of matches can grow with
//! each segment, as in `$..*..*..*`, so each match is reserved in the budget.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use keyspace::redis::error::{CommandError, Result};

use super::pattern::Patterns;
use super::{Filter, Operand, Segment, Selector};
use crate::node::{Node, Scalar, Type, clamp_index};

/// What an evaluation computes only once, because it doesn't depend on the tested node.
#[derive(Default)]
struct Cache<'a> {
    /// The values of the operands that begin with `$`, by their ids.
    operands: BTreeMap<usize, Option<Node<'a>>>,
    patterns: Patterns,
}

/// The matches of some segments, from the node `start`.
pub(super) fn select<'a>(segments: &[Segment], start: Node<'a>) -> Result<Vec<Node<'a>>> {
    select_with(segments, start, &mut Cache::default())
}

fn select_with<'a>(
    segments: &[Segment],
    start: Node<'a>,
    cache: &mut Cache<'a>,
) -> Result<Vec<Node<'a>>> {
    let budget = start.reader.budget;
    let reserved = budget.reserved();

    let matches = segments.iter().try_fold(vec![start], |nodes, segment| {
        budget.step(0)?;
        let mut matches = Vec::new();
        for node in nodes {
            segment.selector.apply(node, &mut matches, cache)?;
            if segment.is_recursive {
                segment.selector.apply_to_descendants(node, &mut matches, cache)?;
            }
        }
        Ok(matches)
    });

    budget.set_reserved(reserved);
    matches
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
            Self::Filter(filter) if node.is_container() => {
                for child in node.children() {
                    let child = child?;
                    add(filter.accepts(child, cache)?.then_some(child))?;
                }
            }
            // As in Redis, a filter on a scalar tests the scalar itself.
            Self::Filter(filter) => add(filter.accepts(node, cache)?.then_some(node))?,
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
            Self::Exists(operand) => Ok(operand.evaluate(node, cache)?.is_some()),
            Self::Compare(left, holds, right) => {
                let order = match (left.evaluate(node, cache)?, right.evaluate(node, cache)?) {
                    (Some(left), Some(right)) => left.compare(right)?,
                    _ => None,
                };
                Ok(holds(order))
            }
            Self::Matches { text, pattern } => matches_pattern(text, pattern, node, cache),
        }
    }
}

/// `=~` holds only for two strings.
fn matches_pattern<'a>(
    text: &Operand,
    pattern: &Operand,
    node: Node<'a>,
    cache: &mut Cache<'a>,
) -> Result<bool> {
    let is_literal = matches!(pattern, Operand::Literal(_));
    let text = text.evaluate(node, cache)?.map_or(Ok(None), Term::scalar)?;
    let pattern = pattern.evaluate(node, cache)?.map_or(Ok(None), Term::scalar)?;
    let Some(Scalar::String(text)) = text.as_deref() else { return Ok(false) };
    let Some(Scalar::String(pattern)) = pattern.as_deref() else { return Ok(false) };

    match cache.patterns.is_match(pattern, text, node.reader.budget) {
        // As in Redis, an invalid pattern in the document matches nothing.
        Err(CommandError::Refused(_)) if !is_literal => Ok(false),
        result => result,
    }
}

/// The value of an operand.
#[derive(Clone, Copy)]
enum Term<'path, 'a> {
    Literal(&'path Scalar),
    Node(Node<'a>),
}

impl Operand {
    /// As in Redis, a path has a value only if it has exactly one match.
    fn evaluate<'a>(
        &self,
        current: Node<'a>,
        cache: &mut Cache<'a>,
    ) -> Result<Option<Term<'_, 'a>>> {
        // A literal pays for its comparison here, and a node when its text is read.
        let bytes = if let Self::Literal(Scalar::String(text)) = self { text.len() } else { 0 };
        current.reader.budget.step(bytes)?;

        let only = |matches: Vec<Node<'a>>| (matches.len() == 1).then(|| matches[0]);
        let node = match self {
            Self::Literal(scalar) => return Ok(Some(Term::Literal(scalar))),
            Self::Relative(segments) => only(select_with(segments, current, cache)?),
            Self::Absolute { id, .. } if cache.operands.contains_key(id) => cache.operands[id],
            Self::Absolute { id, segments } => {
                let node = only(select_with(segments, current.reader.root(), cache)?);
                cache.operands.insert(*id, node);
                node
            }
        };
        Ok(node.map(Term::Node))
    }
}

impl<'path> Term<'path, '_> {
    /// Arrays and objects are either equal, or have no order.
    fn compare(self, other: Self) -> Result<Option<Ordering>> {
        if let (Some(left), Some(right)) = (self.scalar()?, other.scalar()?) {
            return Ok(left.compare(&right));
        }
        let (Self::Node(left), Self::Node(right)) = (self, other) else { return Ok(None) };
        Ok(left.equals(right)?.then_some(Ordering::Equal))
    }

    fn scalar(self) -> Result<Option<Cow<'path, Scalar>>> {
        match self {
            Self::Literal(scalar) => Ok(Some(Cow::Borrowed(scalar))),
            Self::Node(node) => Ok(node.scalar()?.map(Cow::Owned)),
        }
    }
}
