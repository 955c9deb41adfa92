//! Streams and their consumer groups.

mod claiming;
mod common;
mod deleting;
mod entries;
mod groups;
mod idempotency;
mod info;
mod reading;
#[cfg(test)]
mod tests;
mod trimming;

pub use self::reading::claimed_after_ms;
use crate::command::{Command, Keys};

pub(super) const COMMANDS: &[Command] = &[
    Command::write("xack", -4, Keys::FIRST, groups::xack),
    Command::write("xackdel", -6, Keys::FIRST, deleting::xackdel),
    Command::grow("xadd", -5, Keys::FIRST, entries::xadd),
    Command::write("xautoclaim", -6, Keys::FIRST, claiming::xautoclaim),
    Command::write("xcfgset", -2, Keys::FIRST, idempotency::xcfgset),
    Command::write("xclaim", -6, Keys::FIRST, claiming::xclaim),
    Command::write("xdel", -3, Keys::FIRST, entries::xdel),
    Command::write("xdelex", -5, Keys::FIRST, deleting::xdelex),
    Command::write("xgroup", -2, Keys::SECOND, groups::xgroup).with(groups::SUBCOMMANDS),
    Command::grow("xidmprecord", 5, Keys::FIRST, idempotency::xidmprecord),
    Command::read("xinfo", -2, Keys::SECOND, info::xinfo).with(info::SUBCOMMANDS),
    Command::read("xlen", 2, Keys::FIRST, entries::xlen),
    Command::write("xnack", -7, Keys::FIRST, claiming::xnack),
    Command::read("xpending", -3, Keys::FIRST, groups::xpending),
    Command::read("xrange", -4, Keys::FIRST, entries::xrange::<false>),
    Command::read("xread", -4, Keys::Streams, reading::xread).blocking(reading::xread_timeout),
    Command::write("xreadgroup", -7, Keys::Streams, reading::xreadgroup)
        .blocking(reading::xreadgroup_timeout),
    Command::read("xrevrange", -4, Keys::FIRST, entries::xrange::<true>),
    Command::grow("xsetid", -3, Keys::FIRST, entries::xsetid),
    Command::write("xtrim", -4, Keys::FIRST, trimming::xtrim),
];
