#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

mod part;
mod containers;
mod field;
mod wrappers;
#[cfg(feature = "serde")]
pub mod foreign;
mod versioned;
mod reader;
mod writer;
mod shape;
mod layout;
mod record;
mod difference;
mod description;
mod expression;
pub mod hash;
pub mod wire;

pub use rkyv;

pub use crate::description::Description;
pub use crate::difference::{Change, Difference};
pub use crate::layout::{ConversionError, Layout};
pub use crate::part::{Part, last_change};
pub use crate::reader::Reader;
pub use crate::record::{Conflict, Record};
pub use crate::shape::{Detail, Types, describe, newest_version};
pub use crate::versioned::{FIRST_VERSION, Facts, Versioned};
pub use crate::wire::Wire;
pub use crate::wrappers::Removed;
pub use crate::writer::{Inline, Writer};

/// The items that generated code uses.
#[doc(hidden)]
pub mod generated {
    pub use inventory;
    pub use versioned_types_macros::declare;

    pub use crate::field::{
        ConvertsBack, ConvertsUp, Describes, Field, FieldFormat, HasDefault, Probe, Storable, Unknown,
    };
    #[cfg(feature = "serde")]
    pub use crate::foreign::{Foreign, ForeignType};
    pub use crate::layout::Cursor;
    pub use crate::shape::{FieldShape, Registered, Shape, VariantShape};
    pub use crate::wrappers::{Absent, Checked, removed_variant};
}

/// Declares types that are stored or sent, and that may change later.
///
/// The macro derives `Debug`, `Clone`, `PartialEq` and rkyv's traits, so you need not add rkyv to your `Cargo.toml`. It
/// also describes each type, so that a program detects data of other types. You may add derives and `impl` blocks.
///
/// ```
/// # use versioned_types::messages;
/// messages! {
///     pub struct Invoice {
///         #[changed(2, from = u32)] cents: u64,
///         #[since(2)] is_paid: bool,
///         #[removed(2)] fax: String,
///         #[foreign] sent: std::time::SystemTime,
///     }
///     pub enum Command { Take(u32), #[since(2)] Void }
/// }
/// ```
///
/// The crate [`versioned_types`](crate) explains all attributes, and where the protection ends.
#[macro_export]
macro_rules! messages {
    ($($items:tt)*) => { $crate::generated::declare! { ($crate) plain, $($items)* } };
}

/// Fails with advice unless `#[foreign]` fields are available.
#[doc(hidden)]
#[macro_export]
#[cfg(not(feature = "serde"))]
macro_rules! require_serde {
    () => {
        ::core::compile_error!("`#[foreign]` needs serde: enable the feature `serde` of batched-comm");
    };
}

/// Fails with advice unless `#[foreign]` fields are available.
#[doc(hidden)]
#[macro_export]
#[cfg(feature = "serde")]
macro_rules! require_serde {
    () => {};
}

/// Implements `From` for variants of an error whose message includes their cause. thiserror's `#[from]` would also make
/// the cause the error's `source`, so a report of the whole chain would show it twice.
///
/// ```
/// enum SaveError { Disk(std::io::Error) }
/// versioned_types::from_causes!(SaveError: Disk(std::io::Error));
/// ```
#[macro_export]
macro_rules! from_causes {
    ($error:ty: $($variant:ident($cause:ty)),*) => {
        $(impl From<$cause> for $error {
            fn from(cause: $cause) -> Self {
                Self::$variant(cause)
            }
        })*
    };
}
