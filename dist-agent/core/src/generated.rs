//! The items that the code from `#[agent]` uses.

pub use rafted_value::UpgradeError;
#[cfg(feature = "node")]
pub use {crate::agent::methods::description::*, schemars, serde_json::Value as AnyJson};

pub use crate::agent::collections::Field;
pub use crate::agent::collections::key::Key;
pub use crate::agent::collections::row::{Declared, Native};
pub use crate::agent::methods::{Answers, Continuation, Methods, TakesCommands, TakesQueries};
pub use crate::agent::module::{Inputs, Successor};
pub use crate::agent::versions::conversions::{read_command, read_former_state};
pub use crate::agent::versions::foreign::{Foreign, ForeignType};
pub use crate::forms::ROWS_FORMS;
pub use crate::stored::state::{HandlerError, StoredState};

/// `Returned::<T>::IS_RESULT` is whether `T` is a `Result`, because an inherent constant hides that of a trait.
pub struct Returned<T>(T);

impl<T, E> Returned<Result<T, E>> {
    pub const IS_RESULT: bool = true;
}

pub trait NoResult {
    const IS_RESULT: bool = false;
}

impl<T> NoResult for Returned<T> {}
