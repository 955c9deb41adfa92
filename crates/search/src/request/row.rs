//! Loads the values of a matching document, from the same state in which it was found.

use std::borrow::Cow;
use std::cell::OnceCell;

use bytes::Bytes;
use keyspace::redis::error::Result;

use crate::aggregate::Value;
use crate::content::{Content, Identifier};
use crate::document::Cell;
use crate::index::Document;
use crate::query::Query;
use crate::schema::Field;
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
    pub(super) fn value(&self, field: &Field) -> Result<Option<Value>> {
        match self.document.cell(field.number).map(Cell::value) {
            Some(Some(value)) => Ok(Some(value.into_owned())),
            None if field.has_column() => Ok(None),
            Some(None) | None => {
                self.content()?.map_or(Ok(None), |content| field.read(content, self.view.budget))
            }
        }
    }

    /// The same value, [normalized](Field::normalize).
    pub(super) fn normalized(&self, field: &Field) -> Result<Option<Value>> {
        Ok(self.value(field)?.map(|value| field.normalize(Cow::Owned(value)).into_owned()))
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
