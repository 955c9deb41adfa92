//! The data that all modules share: the options of a run, its faults, and what it proved.

pub(crate) mod fault;
pub(crate) mod recording;
pub(crate) mod results;
pub(crate) mod setup;
