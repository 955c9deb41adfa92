//! Loads the values of a matching document, from the same state in which it was found.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use keyspace::redis::error::Result;
use keyspace::redis::names;

use crate::aggregate::{self, Plan, Value};
use crate::content::{Content, Identifier};
use crate::document::Form;
use crate::index::Document;
use crate::query::Query;
use crate::schema::{Field, Schema};
use crate::view::View;

pub(super) struct Row<'a> {
    pub view: &'a View<'a>,
    pub document: Document<'a>,
    /// The item is only read if a value needs it.
    content: OnceCell<Option<Content>>,
}

impl<'a> Row<'a> {
    pub(super) fn new(view: &'a View<'a>, document: Document<'a>) -> Self {
        Self { view, document, content: OnceCell::new() }
    }

    /// The distance for the vector clause with this index.
    pub(super) fn distance(&self, query: &Query, clause: usize) -> Result<Option<Value>> {
        Ok(query.vectors[clause].distance(self.document, self.view.budget)?.map(Value::Number))
    }

    /// The value of a field of the schema, for sorting and for expressions.
    #[inline]
    pub(super) fn value(&self, field: &Field, form: Form) -> Result<Option<Value>> {
        match self.document.cell(field.number).map(|cell| cell.value(form)) {
            Some(Some(value)) => Ok(Some(value.into_owned())),
            None if field.has_column() => Ok(None),
            Some(None) | None => self.value_in_item(field, form),
        }
    }

    fn value_in_item(&self, field: &Field, form: Form) -> Result<Option<Value>> {
        let Some(content) = self.content()? else { return Ok(None) };
        let value = field.read(content, self.view.budget)?;
        Ok(match form {
            Form::Original => value,
            Form::Normalized => value.map(|value| field.normalize(&value).unwrap_or(value)),
        })
    }

    /// A field that a pipeline loads. A computed one is not stored, and so has no value here.
    pub(super) fn stored(&self, field: &aggregate::Field, paths: &Paths) -> Result<Option<Value>> {
        let attributes = &self.view.index.definition().schema.fields;
        match field {
            aggregate::Field::Key => Ok(Some(Value::Text(names::name(self.document.key()).1))),
            aggregate::Field::Attribute(index) => self.value(&attributes[*index], Form::Original),
            aggregate::Field::Normalized(index) => {
                self.value(&attributes[*index], Form::Normalized)
            }
            aggregate::Field::Path(text) => Ok(self.get(&paths[text])?.map(Value::Text)),
            aggregate::Field::Computed(_) => Ok(None),
        }
    }

    pub(super) fn get(&self, identifier: &Identifier) -> Result<Option<Bytes>> {
        self.content()?.map_or(Ok(None), |content| content.get(identifier, self.view.budget))
    }

    pub(super) fn all(&self) -> Result<Vec<(Bytes, Bytes)>> {
        self.content()?.map_or(Ok(Vec::new()), |content| content.all(self.view.budget))
    }

    fn content(&self) -> Result<Option<&Content>> {
        if let Some(content) = self.content.get() {
            return Ok(content.as_ref());
        }

        let View { index, state, budget, .. } = self.view;
        let content = match state.item(self.document.key()) {
            Some(item) => Content::open(&item, index.definition().schema.on, state.now(), budget)?,
            None => None,
        };
        Ok(self.content.get_or_init(|| content).as_ref())
    }
}

/// What `LOAD` reads besides the fields of the schema.
pub(super) type Paths = BTreeMap<Bytes, Identifier>;

pub(super) fn compile_paths(plan: &Plan, schema: &Schema) -> Result<Paths> {
    let mut paths = Paths::new();
    for field in plan.fields() {
        if let aggregate::Field::Path(text) = field {
            paths.insert(text.clone(), Identifier::requested(text, schema.on)?);
        }
    }
    Ok(paths)
}
