//! A validated vector, and the exact distance between two.

use distance::Term;

use super::field::{Metric, VectorField};

/// A vector that has the size of its field, and only finite elements.
#[derive(Clone, PartialEq, Debug)]
pub struct Vector {
    blob: Box<[u8]>,
    squared_norm: f64,
}

/// Why a value is no vector of a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidVector {
    /// A blob has the wrong size.
    #[error("vector blob size ({actual}) does not match index's expected size ({expected}).")]
    Size {
        /// The size of the blob, in bytes.
        actual: usize,
        /// The size of the field's vectors, in bytes.
        expected: usize,
    },
    /// A JSON value is not an array of this many numbers.
    #[error("vector is not an array of {0} numbers")]
    Shape(usize),
    /// The element at this index is `NaN`, infinite, or does not fit the field's type.
    #[error("vector element at index {0} is not finite, or does not fit the type of the field")]
    Element(usize),
}

impl Vector {
    /// Validates and copies the value of a hash field, or the parameter of a query.
    pub fn from_blob(field: &VectorField, blob: &[u8]) -> Result<Self, InvalidVector> {
        if blob.len() != field.blob_bytes() {
            return Err(InvalidVector::Size { actual: blob.len(), expected: field.blob_bytes() });
        }
        check_range(field, &field.element.decode(blob))?;
        Ok(Self::new(field, blob.into()))
    }

    /// Parses valid JSON text, such as `[0.5,-1,2e-3]`.
    pub fn from_json(field: &VectorField, text: &[u8]) -> Result<Self, InvalidVector> {
        let dimensions = field.dimensions.get();
        let wrong_shape = InvalidVector::Shape(dimensions);
        let [b'[', elements @ .., b']'] = text.trim_ascii() else { return Err(wrong_shape) };

        let mut numbers = Vec::new();
        for element in elements.split(|byte| *byte == b',').take(dimensions + 1) {
            let element = str::from_utf8(element.trim_ascii()).map_err(|_| wrong_shape)?;
            numbers.push(element.parse().map_err(|_| wrong_shape)?);
        }
        Self::from_numbers(field, &numbers)
    }

    /// Rounds numbers to the field's type. The integer types accept only whole numbers.
    pub fn from_numbers(field: &VectorField, numbers: &[f64]) -> Result<Self, InvalidVector> {
        if numbers.len() != field.dimensions.get() {
            return Err(InvalidVector::Shape(field.dimensions.get()));
        }
        check_range(field, numbers)?;

        let mut blob = Vec::with_capacity(field.blob_bytes());
        for number in numbers {
            field.element.encode(*number, &mut blob);
        }
        Ok(Self::new(field, blob.into()))
    }

    fn new(field: &VectorField, blob: Box<[u8]>) -> Self {
        let squared_norm = field.element.sum(Term::Product, &blob, &blob);
        Self { blob, squared_norm }
    }

    /// The elements, as a client would send them.
    pub fn blob(&self) -> &[u8] {
        &self.blob
    }

    /// The distance as Redis defines it. It may be infinite, but is never `NaN`.
    pub(super) fn distance(&self, other: &Self, field: &VectorField) -> f64 {
        let sum = |term| field.element.sum(term, &self.blob, &other.blob);
        let distance = match field.metric {
            Metric::L2 => sum(Term::SquaredDifference),
            Metric::InnerProduct => 1.0 - sum(Term::Product),
            Metric::Cosine => {
                // With a single root, the distance of a vector from itself is exactly 0.
                let norms = (self.squared_norm * other.squared_norm).sqrt();
                let cosine = if norms == 0.0 { 0.0 } else { sum(Term::Product) / norms };
                1.0 - cosine.clamp(-1.0, 1.0)
            }
        };
        field.element.round_distance(distance)
    }
}

fn check_range(field: &VectorField, numbers: &[f64]) -> Result<(), InvalidVector> {
    match numbers.iter().position(|number| !field.element.contains(*number)) {
        Some(index) => Err(InvalidVector::Element(index)),
        None => Ok(()),
    }
}
