//! The items that the code from `#[agent]` and `#[data]` uses.

mod once_foreign;
#[cfg(feature = "node")]
mod view;

use std::marker::PhantomData;

use crate::agent::failure::ParseReply;
use crate::agent::versions::{FIRST_VERSION, Versioned};

pub use rafted_value::UpgradeError;
#[cfg(feature = "node")]
pub use {crate::agent::methods::description::*, schemars, serde_json::Value as AnyJson};

pub use self::once_foreign::OnceForeign;
#[cfg(feature = "node")]
pub use self::view::{row_view_of, show_state, view_of};
pub use crate::agent::collections::Field;
pub use crate::agent::collections::key::Key;
pub use crate::agent::collections::row::{Declared, Native, RowForms, Via};
pub use crate::agent::failure::{AnyError, ReasonFields};
pub use crate::agent::indexes::{Index, IndexValues, MAX_INDEXES};
pub use crate::agent::methods::index_value::{IndexValue, add_values};
pub use crate::agent::methods::{Answers, Continuation, IsInternal, Methods, TakesCommands, TakesQueries};
pub use crate::agent::module::{Inputs, Successor};
pub use crate::agent::versions::conversions::{read_command, read_former_state};
pub use crate::agent::versions::foreign::{Foreign, ForeignType};
pub use crate::agents::finding::{Finder, Indexed, Search};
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

/// A type that is declared with `#[data]`.
pub trait Data: Versioned {
    /// The reason why this type must not be inside a foreign value, or an empty text.
    const FOREIGN_FAULT: &'static str;
}

/// Returns the first text that is not empty.
pub const fn first_fault(faults: &[&'static str]) -> &'static str {
    let [fault, others @ ..] = faults else { return "" };
    if fault.is_empty() { first_fault(others) } else { fault }
}

/// Has the facts about a type of which a macro sees only the name. Its constants hide those of [`Unknown`].
pub struct Probe<T: ?Sized>(PhantomData<T>);

impl<T: Data> Probe<T> {
    pub const VERSION: u32 = T::NUMBER;
    pub const FOREIGN_FAULT: &'static str = T::FOREIGN_FAULT;
}

#[cfg(feature = "node")]
impl<T: schemars::JsonSchema> Probe<T> {
    pub const HAS_SCHEMA: bool = true;
}

#[cfg(feature = "node")]
impl<T: serde::de::DeserializeOwned + 'static> Probe<T> {
    pub const PARSE_REPLY: ParseReply = crate::agent::methods::app_calls::parse_reply::<T>;
}

pub trait Unknown {
    const PARSE_REPLY: ParseReply = std::convert::identity;
    const VERSION: u32 = FIRST_VERSION;
    const FOREIGN_FAULT: &'static str = "";
    const HAS_SCHEMA: bool = false;
}

impl<T: ?Sized> Unknown for Probe<T> {}

/// `T` if it has a JSON schema, and otherwise a type that stands for any value.
pub type Shown<T, const HAS_SCHEMA: bool> = <Probe<T> as Shows<HAS_SCHEMA>>::Type;

pub trait Shows<const HAS_SCHEMA: bool> {
    type Type;
}

impl<T> Shows<true> for Probe<T> {
    type Type = T;
}

#[cfg(feature = "node")]
impl<T: ?Sized> Shows<false> for Probe<T> {
    type Type = AnyJson;
}

/// The type of a `#[removed]` collection. Only the runtime uses its rows.
#[derive(Debug, Default)]
pub struct RemovedCollection<C>(C);

impl<C> RemovedCollection<C> {
    pub fn __rows(&mut self) -> &mut C {
        &mut self.0
    }
}

/// The error for JSON with a removed method or variant begins with these words.
pub const WAS_REMOVED: &str = "this method or variant was removed";

/// Replaces serde's reader for a removed variant.
pub fn refuse_removed<'de, D: serde::Deserializer<'de>, T, const VERSION: u32>(_: D) -> Result<T, D::Error> {
    Err(serde::de::Error::custom(format_args!("{WAS_REMOVED} in version {VERSION}: stop sending it")))
}
