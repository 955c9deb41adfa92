//! Lists from a disk or a socket, with a limit that is checked before memory is reserved.
//!
//! An element can take much more memory than its encoding. Without a limit, a frame full of small
//! elements would take many times its own length.

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// For `#[serde(deserialize_with)]`: a list, a set or a map of at most `MAX` elements. Maps can
/// only be read from postcard, which encodes them as lists of pairs.
pub fn bounded<'de, D, C, const MAX: usize>(deserializer: D) -> Result<C, D::Error>
where
    D: Deserializer<'de>,
    C: IntoIterator + FromIterator<C::Item>,
    C::Item: Deserialize<'de>,
{
    let visitor = Elements::<C::Item, MAX> { reserved_max: RESERVED_MAX, element: PhantomData };
    Ok(deserializer.deserialize_seq(visitor)?.into_iter().collect())
}

/// For `#[serde(deserialize_with)]`: a list inside a recursive type. Refuses a nesting that could
/// overflow the stack, and reserves no memory for elements that have not arrived.
pub fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    thread_local! {
        static DEPTH: Cell<usize> = const { Cell::new(0) };
    }
    if DEPTH.get() == NESTING_MAX {
        return Err(D::Error::custom("lists are nested too deeply"));
    }

    DEPTH.set(DEPTH.get() + 1);
    let visitor = Elements::<T, { usize::MAX }> { reserved_max: 4, element: PhantomData };
    let list = deserializer.deserialize_seq(visitor);
    DEPTH.set(DEPTH.get() - 1);
    list
}

/// The deepest nesting of [`nested`] lists. A script's reply has at most 100 levels.
const NESTING_MAX: usize = 128;
/// Memory for this many elements is reserved before any of them is there.
const RESERVED_MAX: usize = 4096;

struct Elements<T, const MAX: usize> {
    reserved_max: usize,
    element: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Elements<T, MAX> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {MAX} elements")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
        let too_many =
            || A::Error::custom(format_args!("too many elements: at most {MAX} are accepted"));
        let announced = list.size_hint().unwrap_or(0);
        if announced > MAX {
            return Err(too_many());
        }

        let mut elements = Vec::with_capacity(announced.min(self.reserved_max));
        while let Some(element) = list.next_element()? {
            if elements.len() == MAX {
                return Err(too_many());
            }
            elements.push(element);
        }
        Ok(elements)
    }
}
