//! The result of an aggregation, and its replies.
//!
//! ```text
//! RESP2   [total, [name, value, …], …]
//! RESP3   {attributes: [], format: STRING, results: [{extra_attributes: {name: value, …},
//!          values: []}, …], total_results: total, warning: []}
//! ```

use std::collections::VecDeque;
use std::iter;

use bytes::Bytes;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use keyspace::redis::reply::{Protocol, Reply};

use super::rows::{Row, hold};
use crate::replies::{resp3_results, status};

/// The rows that the client has not received yet.
#[derive(Debug)]
pub struct Output {
    pub(crate) total: usize,
    rows: VecDeque<Reply>,
    /// The memory of the rows, in bytes.
    pub(super) held_bytes: usize,
}

impl Output {
    pub(super) fn new(
        total: usize,
        names: &[Bytes],
        rows: Vec<Row>,
        budget: &Budget,
    ) -> Result<Self> {
        let mut output = Self { total, rows: VecDeque::with_capacity(rows.len()), held_bytes: 0 };
        for row in rows {
            let present = row.values.iter().flatten().count();
            let mut properties = Vec::with_capacity(present + row.others.len());
            for (name, value) in names.iter().zip(row.values) {
                if let Some(value) = value {
                    properties.push((Reply::Bulk(name.clone()), value.into_reply()));
                }
            }
            for (name, value) in row.others {
                properties.push((Reply::Bulk(name), Reply::Bulk(value)));
            }

            let row = Reply::Map(properties);
            let bytes = row.held_bytes();
            hold(budget, bytes)?;
            output.held_bytes += bytes;
            output.rows.push_back(row);
        }
        Ok(output)
    }

    /// The reply to `FT.AGGREGATE` without a cursor.
    pub fn into_reply(mut self, protocol: Protocol, budget: &Budget) -> Result<Reply> {
        self.take_page(usize::MAX, protocol, budget)
    }

    /// Each row as a map of its properties. They are reserved in the budget.
    pub(crate) fn into_rows(self, budget: &Budget) -> Result<Vec<Reply>> {
        hold(budget, self.held_bytes)?;
        Ok(self.rows.into())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Replaces each row with the value of one property.
    pub(super) fn project(&mut self, property: &'static [u8]) {
        let property = Reply::Bulk(property.into());
        for row in &mut self.rows {
            if let Reply::Map(properties) = row {
                let found = properties.drain(..).find(|(name, _)| *name == property);
                *row = found.map_or(Reply::Nil, |(_, value)| value);
            }
        }
        self.held_bytes = self.rows.iter().map(Reply::held_bytes).sum();
    }

    /// The strings in the first `count` rows, after [`Self::project`].
    pub(super) fn strings(&self, count: usize) -> Vec<Bytes> {
        let string =
            |row: &Reply| if let Reply::Bulk(text) = row { Some(text.clone()) } else { None };
        self.rows.range(..count).filter_map(string).collect()
    }

    /// Removes the first `count` rows.
    pub(super) fn remove(&mut self, count: usize) -> Vec<Reply> {
        self.held_bytes -= self.rows.range(..count).map(Reply::held_bytes).sum::<usize>();
        let removed = self.rows.drain(..count).collect();
        if self.rows.len() < self.rows.capacity() / 2 {
            self.rows.shrink_to_fit();
        }
        removed
    }

    /// Removes up to `count` rows, and returns them as a reply. An error removes nothing.
    pub(super) fn take_page(
        &mut self,
        count: usize,
        protocol: Protocol,
        budget: &Budget,
    ) -> Result<Reply> {
        let count = count.min(self.rows.len());
        let overhead = match protocol {
            Protocol::Resp2 => 0,
            Protocol::Resp3 => resp3_row(Reply::Nil).held_bytes() - Reply::Nil.held_bytes(),
        };
        for row in self.rows.range(..count) {
            hold(budget, row.held_bytes() + overhead)?;
        }

        let total = Reply::count(self.total);
        let rows = self.remove(count).into_iter();
        Ok(match protocol {
            Protocol::Resp2 => Reply::Array(iter::once(total).chain(rows).collect()),
            Protocol::Resp3 => resp3_results(total, rows.map(resp3_row).collect()),
        })
    }
}

fn resp3_row(properties: Reply) -> Reply {
    Reply::Map(vec![
        (status("extra_attributes"), properties),
        (status("values"), Reply::Array(Vec::new())),
    ])
}
