//! The `JSON.*` commands. Replies and errors are those of Redis Stack 7.4; `docs/json.md` lists the
//! differences. The arities and keys are in the table of the crate [`keyspace`].

mod arrays;
mod errors;
mod merge;
mod reads;
mod scalars;
mod target;
mod writes;

use keyspace::commands::Extension;

use self::scalars::Operation;

/// The functions of all commands, for [`keyspace::commands::install`].
pub const COMMANDS: Extension = &[
    ("json.arrappend", arrays::append),
    ("json.arrindex", arrays::index),
    ("json.arrinsert", arrays::insert),
    ("json.arrlen", arrays::len),
    ("json.arrpop", arrays::pop),
    ("json.arrtrim", arrays::trim),
    ("json.clear", writes::clear),
    ("json.debug", reads::debug),
    ("json.del", writes::del),
    ("json.forget", writes::del),
    ("json.get", reads::get),
    ("json.merge", merge::merge),
    ("json.mget", reads::mget),
    ("json.mset", writes::mset),
    ("json.numincrby", |db, args| scalars::calculate(db, args, Operation::Add)),
    ("json.nummultby", |db, args| scalars::calculate(db, args, Operation::Multiply)),
    ("json.numpowby", |db, args| scalars::calculate(db, args, Operation::Power)),
    ("json.objkeys", reads::objkeys),
    ("json.objlen", reads::objlen),
    ("json.resp", reads::resp),
    ("json.set", writes::set),
    ("json.strappend", scalars::strappend),
    ("json.strlen", scalars::strlen),
    ("json.toggle", scalars::toggle),
    ("json.type", reads::type_of),
];
