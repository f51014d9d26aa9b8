//! Records and reads the changes of an agent, rewinds it, and erases it.

pub(crate) mod reading;
pub(super) mod rewinding;
pub(super) mod erasing;
pub(super) mod recording;
mod entries;

#[cfg(test)]
mod tests;
