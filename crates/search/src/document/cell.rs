//! What a document has in the column of a field.

use std::borrow::Cow;
use std::sync::Arc;

use crate::aggregate::Value;
use crate::schema::Field;

/// A document's value in the column of a field.
#[derive(Clone, PartialEq)]
pub(crate) enum Cell {
    Number(f64),
    /// An array is sorted by the first of its numbers.
    FirstNumber(f64),
    Text(Arc<SortableText>),
    /// The value is too long for a column, and must be read from the item.
    InItem,
}

/// The form in which a query reads a text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// As the document has it: `Red`.
    Original,
    /// For sorting and grouping: `red`. See [`Field::normalize`].
    Normalized,
}

/// A text in both [forms](Form), so that a query doesn't convert it for each row.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SortableText {
    original: Value,
    /// Only if it differs.
    normalized: Option<Box<Value>>,
}

impl Cell {
    /// The value, unless it is in the item.
    #[inline]
    pub(crate) fn value(&self, form: Form) -> Option<Cow<'_, Value>> {
        match self {
            Self::Number(number) | Self::FirstNumber(number) => {
                Some(Cow::Owned(Value::Number(*number)))
            }
            Self::Text(text) => Some(Cow::Borrowed(text.value(form))),
            Self::InItem => None,
        }
    }

    /// The memory of the cell, unless it shares its text.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + if let Self::Text(text) = self { text.held_bytes() } else { 0 }
    }

    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            Self::Number(number) | Self::FirstNumber(number) => Some(*number),
            Self::Text(_) | Self::InItem => None,
        }
    }
}

impl SortableText {
    pub(super) fn new(original: Value, field: &Field) -> Self {
        Self { normalized: field.normalize(&original).map(Box::new), original }
    }

    #[inline]
    fn value(&self, form: Form) -> &Value {
        match (form, &self.normalized) {
            (Form::Normalized, Some(normalized)) => normalized,
            (Form::Normalized, None) | (Form::Original, _) => &self.original,
        }
    }

    /// The memory of both forms.
    pub(crate) fn held_bytes(&self) -> usize {
        let normalized = self.normalized.as_deref().map_or(0, Value::held_bytes);
        self.original.held_bytes() + size_of_val(&self.normalized) + normalized
    }
}
