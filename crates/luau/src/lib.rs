//! The bindings to Luau that mlua lacks: a [`watchdog`] that interrupts a script at any
//! instruction, and cheap ways to pass [`arguments`] and [`values`].
//!
//! This is a crate of its own, because it needs `unsafe`, which the server's crates forbid.

pub mod arguments;
pub mod values;
pub mod watchdog;
