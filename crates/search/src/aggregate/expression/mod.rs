//! The expressions of `APPLY` and `FILTER`, such as `@price * 2 < 10 && exists(@stock)`.
//!
//! The parser builds a tree of bounded depth, and this file evaluates it. Each node charges the
//! budget for its result. That also pays for any consumer that takes linear time.

mod functions;
mod operators;
mod parser;
mod time;

use bytes::Bytes;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};

use self::functions::Function;
use self::operators::Operator;
use self::parser::Node;
use super::value::Value;
use crate::arguments::shown;

/// A parsed expression.
#[derive(Clone, Debug)]
pub struct Expression {
    root: Node,
    properties: Vec<Bytes>,
}

/// Finds a property's value by its index in [`Expression::properties`].
type Lookup<'a> = dyn Fn(usize) -> Option<&'a Value> + 'a;

impl Expression {
    /// Parses an expression, and checks the names and the numbers of arguments of its functions.
    pub fn parse(text: &[u8]) -> Result<Self> {
        parser::parse(text)
    }

    /// The names of the properties that the expression reads, without `@` and repetitions.
    pub fn properties(&self) -> &[Bytes] {
        &self.properties
    }

    /// Whether a document passes this `FILTER` of `FT.CREATE`. `values` has an entry for each of
    /// the [properties](Self::properties).
    ///
    /// No client could receive an error. So a comparison with a missing property is false, and a
    /// document doesn't pass if the evaluation fails.
    ///
    /// # Errors
    /// Only those of the budget.
    pub fn matches(&self, values: &[Option<Value>], budget: &Budget) -> Result<bool> {
        let lookup = &|property: usize| values.get(property)?.as_ref();
        let evaluator = Evaluator { expression: self, lookup, tolerates_missing: true, budget };

        let reserved = budget.reserved();
        let result = evaluator.value(&self.root);
        budget.set_reserved(reserved);

        match result {
            Ok(value) => Ok(value.is_true()),
            Err(CommandError::Refused(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The value for a row. The caller releases the memory that this reserves.
    pub(super) fn evaluate(&self, lookup: &Lookup<'_>, budget: &Budget) -> Result<Value> {
        Evaluator { expression: self, lookup, tolerates_missing: false, budget }.value(&self.root)
    }
}

struct Evaluator<'a, 'row> {
    expression: &'a Expression,
    lookup: &'a Lookup<'row>,
    /// Whether a condition on a missing property is false, instead of an error.
    tolerates_missing: bool,
    budget: &'a Budget,
}

impl Evaluator<'_, '_> {
    fn value(&self, node: &Node) -> Result<Value> {
        let value = match node {
            Node::Literal(value) => value.clone(),
            Node::Property(property) => self.property(*property)?,
            Node::Not(operand) => Value::boolean(!self.value(operand)?.is_true()),
            Node::Chain(first, rest) => self.chain(first, rest)?,
            Node::Call(function, arguments) => self.call(*function, arguments)?,
        };
        self.budget.step(value.held_bytes())?;
        Ok(value)
    }

    fn property(&self, property: usize) -> Result<Value> {
        let Some(value) = (self.lookup)(property) else {
            return Err(CommandError::error(format!(
                "Could not find the value for a parameter name, consider using EXISTS if \
                 applicable for {}",
                shown(&self.expression.properties[property])
            )));
        };

        // The clone of a string shares its memory, but that of a list doesn't.
        if matches!(value, Value::List(_)) {
            self.budget.reserve(value.held_bytes())?;
        }
        Ok(value.clone())
    }

    fn is_missing(&self, node: &Node) -> bool {
        matches!(node, Node::Property(property) if (self.lookup)(*property).is_none())
    }

    fn chain(&self, first: &Node, rest: &[(Operator, Node)]) -> Result<Value> {
        let operand = |node: &Node| {
            if self.tolerates_missing && self.is_missing(node) {
                return Ok(None);
            }
            self.value(node).map(Some)
        };

        let mut left = operand(first)?;
        for (operator, right) in rest {
            self.budget.step(0)?;
            left = Some(operator.apply(left, || operand(right))?);
        }
        Ok(left.unwrap_or(Value::Null))
    }

    fn call(&self, function: Function, arguments: &[Node]) -> Result<Value> {
        match function {
            Function::Exists => Ok(Value::boolean(!self.is_missing(&arguments[0]))),
            Function::Case if self.value(&arguments[0])?.is_true() => self.value(&arguments[1]),
            Function::Case => self.value(&arguments[2]),
            Function::Math(function) => {
                Ok(Value::Number(self.value(&arguments[0])?.to_number().map_or(f64::NAN, function)))
            }
            Function::Calendar(function) => {
                Ok(time::calendar(&self.value(&arguments[0])?, function))
            }
            Function::General(function) => {
                let values = arguments.iter().map(|argument| self.value(argument));
                function(&values.collect::<Result<Vec<_>>>()?, self.budget)
            }
        }
    }
}
