//! Joins the writes of a draft, and measures them.

use crate::types::elements::{Edit, Kind, Part, Step};
use crate::types::item::Item;
use crate::types::txn::Op;
use crate::types::value::Value;
use crate::types::write::{KeyWritten, Lifetime, Write};

/// The result of a write that only makes a list shorter, of which nothing but the length is known.
pub(super) fn shortened(item: &Item, write: &Write) -> Option<(Option<Item>, KeyWritten)> {
    let Write::Edit(edit) = write else { return None };
    let Edit { kind: Kind::List, step: Step::Remove(Part::Places(from, to)) } = **edit else {
        return None;
    };
    let (rest, removed) = item.value.as_elements()?.shortened(from, to)?;
    let version = item.version + u64::from(removed > 0);
    let expires = item.expires.at();
    let rest = (!rest.is_nothing()).then(|| Item {
        value: Value::elements(rest),
        version,
        ..item.clone()
    });
    Some((rest, KeyWritten { version, existed: true, expires, value: Some(removed) }))
}

/// Whether an operation needs to know nothing about its key.
pub(in crate::resp) fn is_blind(op: &Op) -> bool {
    let Op::Write { only_if: None, write: Write::Put { lifetime, .. }, .. } = op else {
        return false;
    };
    *lifetime != Lifetime::Unchanged
}

/// The length of the value that an operation writes.
pub(in crate::resp) fn bytes_written(op: &Op) -> usize {
    match op {
        Op::Write { write, .. } => length(write),
        Op::Try { writes, part, .. } => writes.iter().map(length).sum::<usize>() + part.bytes(),
        Op::GetPart { part, .. } => part.bytes(),
        Op::Get { .. } => 0,
    }
}

pub(super) fn length(write: &Write) -> usize {
    match write {
        Write::Put { value, .. } => value.data.len(),
        Write::Publish(message) => message.channel.len() + message.data.len(),
        Write::Edit(edit) => edit.bytes(),
        _ => 0,
    }
}

/// One write with the effect of an earlier one and `write`, which has just had the result
/// `written`.
pub(super) fn joined(earlier: Option<&Write>, write: &Write, written: &KeyWritten) -> Write {
    let value = match write {
        Write::Put { value, .. } => Some(value.clone()),
        Write::Add { .. } => written.value.map(Value::integer),
        _ => None,
    };
    let lifetime = match write {
        Write::Put { lifetime, .. } | Write::Touch { lifetime } => *lifetime,
        _ => Lifetime::Unchanged,
    };
    let (earlier_value, earlier_lifetime) = match earlier {
        // The earlier value was deleted or has expired. That of the next one does not matter.
        _ if !written.existed => (None, Some(Lifetime::Forever)),
        Some(Write::Put { value, lifetime }) => (Some(value.clone()), Some(*lifetime)),
        Some(Write::Touch { lifetime }) => (None, Some(*lifetime)),
        _ => (None, None),
    };
    let lifetime = match lifetime {
        Lifetime::Unchanged => earlier_lifetime.unwrap_or(lifetime),
        lifetime => lifetime,
    };
    match (write, value.or(earlier_value)) {
        (Write::Delete, _) => Write::Delete,
        (_, Some(value)) => Write::Put { value, lifetime },
        (_, None) => Write::Touch { lifetime },
    }
}
