//! Finds enum variants that the oldest supported version of the protocol can't decode.
//!
//! A [`Serializer`] that writes nothing visits a value, so a new variant is found at any depth and
//! needs no annotation. Variants are only ever appended, so their number identifies the old ones.

use std::fmt::Display;

use serde::ser::{self, Serialize, Serializer};

/// Each enum in a request or a log entry, and its number of variants in version
/// [`OLDEST`](super::OLDEST). Sorted by name. Change it only together with that version.
#[rustfmt::skip]
const VARIANTS: &[(&str, u32)] = &[
    ("Abort", 10), ("Action", 23), ("BlockingRequest", 3), ("ChannelKind", 3), ("Chunk", 5),
    ("ClientFilter", 8), ("ClientWrite", 5), ("ClientsRequest", 10), ("Collection", 7),
    ("Condition", 3), ("Consistency", 2), ("Decision", 2), ("Decline", 7), ("EffectOp", 11),
    ("Encoded", 4), ("End", 2), ("GroupMutation", 6), ("HashMutation", 5), ("Holder", 2),
    ("IdmpMutation", 4),
    ("JsonMutation", 1), ("KeyEvent", 77), ("Kind", 6), ("KvRequest", 5), ("Lifetime", 2),
    ("ListMutation", 4), ("MemberChange", 3), ("Merge", 4), ("MoveStep", 6), ("Mutation", 6),
    ("Op", 3), ("OpError", 9), ("OpResult", 3), ("Output", 8), ("Payload", 3), ("Phase", 4),
    ("Predicate", 5), ("RedisWork", 5), ("ReplaceStep", 5), ("Reply", 16), ("Request", 35),
    ("Result", 2),
    ("SearchTask", 2), ("ServedBy", 3), ("SetMutation", 2), ("SortedSetMutation", 3),
    ("StreamMutation", 8), ("SubscriptionQuery", 2), ("Txn", 2), ("TxnPosition", 3), ("TxnStep", 3),
    ("Unit", 9), ("ValueKind", 4), ("Want", 6), ("Work", 3), ("Write", 6), ("WriteId", 3),
];

/// A variant that the oldest version lacks, such as `EffectOp::Splice`.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NewVariant(String);

impl ser::Error for NewVariant {
    fn custom<T: Display>(message: T) -> Self {
        Self(message.to_string())
    }
}

/// Fails with the first variant in `value` that the oldest version lacks.
pub(super) fn check(value: &(impl Serialize + ?Sized)) -> Result<(), NewVariant> {
    value.serialize(Visitor(VARIANTS))
}

#[derive(Clone, Copy)]
struct Visitor(&'static [(&'static str, u32)]);

type Visited<T = ()> = Result<T, NewVariant>;

impl Visitor {
    fn variant(self, name: &str, index: u32, variant: &str) -> Visited<Self> {
        match self.0.binary_search_by_key(&name, |(name, _)| name) {
            Ok(at) if index < self.0[at].1 => Ok(self),
            _ => Err(NewVariant(format!("{name}::{variant}"))),
        }
    }
}

/// Methods that ignore their arguments, and return `$result`.
macro_rules! ignore {
    ($type:ty, $result:expr; $($method:ident($($argument:ty),*))*) => {
        $(fn $method(self, $(_: $argument),*) -> Visited<$type> {
            Ok($result(self))
        })*
    };
}

impl Serializer for Visitor {
    type Ok = ();
    type Error = NewVariant;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    ignore! { (), |_| ();
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_f32(f32) serialize_f64(f64)
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
    }
    ignore! { Self, std::convert::identity;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(&'static str, usize) serialize_struct(&'static str, usize)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Visited {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Visited {
        value.serialize(self)
    }

    fn serialize_unit_variant(self, name: &str, index: u32, variant: &str) -> Visited {
        self.variant(name, index, variant).map(drop)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &str,
        index: u32,
        variant: &str,
        value: &T,
    ) -> Visited {
        value.serialize(self.variant(name, index, variant)?)
    }

    fn serialize_tuple_variant(
        self,
        name: &str,
        index: u32,
        variant: &str,
        _: usize,
    ) -> Visited<Self> {
        self.variant(name, index, variant)
    }

    fn serialize_struct_variant(
        self,
        name: &str,
        index: u32,
        variant: &str,
        _: usize,
    ) -> Visited<Self> {
        self.variant(name, index, variant)
    }
}

/// Visits the elements or fields of each compound type.
macro_rules! compound {
    ($($trait:ident: $($method:ident($($name:ty)?))*;)*) => {
        $(impl ser::$trait for Visitor {
            type Ok = ();
            type Error = NewVariant;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? value: &T) -> Visited {
                value.serialize(*self)
            })*

            fn end(self) -> Visited {
                Ok(())
            }
        })*
    };
}

compound! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(&'static str);
    SerializeStructVariant: serialize_field(&'static str);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(serde::Serialize)]
    enum Tree {
        Leaf,
        Newtype(Option<Box<Tree>>),
        Tuple(u8, Vec<Tree>),
        Struct { children: BTreeMap<u8, (u8, Tree)> },
        New,
        NewWithFields { number: u8 },
    }

    #[test]
    fn a_new_variant_is_found_at_any_depth() {
        let bury = |tree| {
            let tree = Tree::Struct { children: [(0, (0, tree))].into() };
            Tree::Newtype(Some(Box::new(Tree::Tuple(0, vec![Tree::Leaf, tree]))))
        };
        let check = |tree| bury(bury(tree)).serialize(Visitor(&[("Tree", 4)]));
        let new = |name: &str| Err(NewVariant(name.into()));
        assert_eq!(check(Tree::Leaf), Ok(()));
        assert_eq!(check(Tree::New), new("Tree::New"));
        assert_eq!(check(Tree::NewWithFields { number: 1 }), new("Tree::NewWithFields"));
        assert_eq!(Tree::Leaf.serialize(Visitor(VARIANTS)), new("Tree::Leaf"), "a new enum");
        assert!(VARIANTS.is_sorted());
    }
}
