//! Lets one compiled program have any one of the unmarked changes. The selection holds for a whole process, because
//! the layers may cache the description of a type.

use std::any::type_name;
use std::fmt::{self, Debug};
use std::marker::PhantomData;
use std::sync::LazyLock;

use rafted_value::versioned_types::{Facts, Types, Versioned};
use rafted_value::{Wire, decode, encode, rkyv};

/// The environment variable with the name of the selected row.
pub const ROW_VARIABLE: &str = "CHANGED_TYPES_ROW";

pub fn selected() -> Option<&'static str> {
    static ROW: LazyLock<Option<String>> = LazyLock::new(|| std::env::var(ROW_VARIABLE).ok());
    ROW.as_deref()
}

/// Has the encoding of `Old`. If its row is selected, it has the description of `New`, and shows its bytes as a `New`.
/// So a layer must detect the change from the description alone, because the size stays the same.
#[derive(Clone, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(crate = rkyv)]
pub struct Selectable<Old, New>(pub Old, pub PhantomData<New>);

/// Whether the type is declared in the module of the selected row.
fn is_selected<New>() -> bool {
    type_name::<New>().split("::").any(|module| selected() == Some(module))
}

impl<Old: Versioned, New: Versioned> Versioned for Selectable<Old, New> {
    const FACTS: Facts = Old::FACTS;

    fn describe(types: &mut Types) -> String {
        if is_selected::<New>() { New::describe(types) } else { Old::describe(types) }
    }
}

impl<Old: Wire + Debug, New: Wire + Debug> Debug for Selectable<Old, New> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if is_selected::<New>() { decode::<New>(&encode(&self.0).unwrap()).unwrap().fmt(f) } else { self.0.fmt(f) }
    }
}
