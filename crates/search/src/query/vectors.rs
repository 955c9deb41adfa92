//! Parses the vector clauses of a query.
//!
//! ```text
//! @color:{red}=>[KNN 10 @embedding $blob EF_RUNTIME 100 AS distance]
//! @embedding:[VECTOR_RANGE 0.2 $blob]=>{$YIELD_DISTANCE_AS: distance}
//! ```

use keyspace::redis::error::{CommandError, Result};

use super::parser::{Parser, wrong_type};
use super::{Node, Proximity, Query, VectorClause};
use crate::arguments::{count, keyword, name, number_in};
use crate::schema::{Field, FieldType};
use crate::vectors::{Goal, VectorQuery};

const VECTOR_CLAUSES_MAX: usize = 32;

impl Parser<'_> {
    /// What follows `=>[`. Returns the number of neighbors.
    pub(super) fn nearest(&mut self) -> Result<usize> {
        self.scanner.expect("KNN")?;
        let neighbors = count("KNN", self.value()?.as_bytes())?;
        self.scanner.expect("@")?;
        let field = self.next_field()?;
        let clause = self.add_vector_clause(field, Goal::Nearest(neighbors))?;

        let mut options = Vec::new();
        while !self.scanner.accept("]") {
            options.push((keyword(self.scanner.word()?.as_bytes()), self.value()?));
        }
        options.extend(self.attributes()?);
        for (option, value) in options {
            self.set_vector_option(clause, &option, value.as_bytes())?;
        }

        if self.vectors[clause].name.is_none() {
            self.name_distance(clause, format!("__{}_score", field.name))?;
        }
        Ok(neighbors)
    }

    /// What follows `@field:[VECTOR_RANGE`.
    pub(super) fn within(&mut self, field: &Field) -> Result<Node> {
        let radius = number_in("VECTOR_RANGE", self.value()?.as_bytes(), 0.0..=f64::INFINITY)?;
        let clause = self.add_vector_clause(field, Goal::Within(radius))?;
        self.scanner.expect("]")?;
        Ok(Node::Within(clause))
    }

    pub(super) fn set_vector_option(
        &mut self,
        clause: usize,
        option: &str,
        value: &[u8],
    ) -> Result<()> {
        match option {
            "AS" | "YIELD_DISTANCE_AS" => self.name_distance(clause, name(value)?),
            _ => self.vectors[clause].query.set_option(option.as_bytes(), value),
        }
    }

    fn name_distance(&mut self, clause: usize, name: String) -> Result<()> {
        if self.vectors[clause].name.is_some()
            || self.vectors.iter().any(|other| other.name.as_ref() == Some(&name))
        {
            return Err(CommandError::error(format!("Property `{name}` specified more than once")));
        }
        if self.schema.field(name.as_bytes()).is_some() {
            return Err(CommandError::error(format!("Property `{name}` already exists in schema")));
        }

        self.vectors[clause].name = Some(name);
        Ok(())
    }

    /// Consumes the parameter with the vector, and returns the index of the new clause.
    fn add_vector_clause(&mut self, field: &Field, goal: Goal) -> Result<usize> {
        if self.vectors.len() == VECTOR_CLAUSES_MAX {
            let text = format!("a query can have at most {VECTOR_CLAUSES_MAX} vector clauses");
            return Err(CommandError::error(text));
        }

        self.scanner.expect("$")?;
        let clause = VectorClause::new(field, self.next_parameter()?, goal)?;
        self.vectors.push(clause);
        Ok(self.vectors.len() - 1)
    }
}

impl VectorClause {
    /// A clause whose distance has no name yet.
    pub(crate) fn new(field: &Field, blob: &[u8], goal: Goal) -> Result<Self> {
        let FieldType::Vector(vector) = &field.kind else {
            return Err(wrong_type(field, "VECTOR"));
        };
        let query = VectorQuery::new(vector, blob, goal)?;
        Ok(Self { slot: field.slot.into(), query, name: None })
    }
}

impl Query {
    /// Makes a query without `KNN` the filter of a vector clause that has this goal.
    pub(crate) fn with_vector(mut self, clause: VectorClause, goal: Goal) -> Self {
        match goal {
            Goal::Nearest(count) => self.nearest = Some(count),
            Goal::Within(_) => {
                let within = Node::Within(self.vectors.len());
                self.root = Node::And(vec![within, self.root], Proximity::default());
            }
        }
        self.vectors.push(clause);
        self
    }
}
