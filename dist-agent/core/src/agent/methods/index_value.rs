//! The types that an index can hold: the keys of a `Map`, with the same encoding, and also floats, enums and `Option`.
//! An enum is no [`Key`], because its encoding may change: an index is then rebuilt, which a `Map` cannot be.
//! **The encodings and the names are stored forms.**

use std::time::SystemTime;

use rafted_value::LogTime;
use uuid::Uuid;

use crate::agent::collections::key::Key;
use crate::agent::indexes::IndexValues;
use crate::id::AgentId;

/// A value of an index. Its bytes sort like the value, and are never the beginning of another value's bytes.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be in an index: use a number, a `String`, an enum without fields, or a tuple",
    label = "not a value of an index",
    note = "`bool`, `Vec<u8>`, `Uuid`, `LogTime`, `SystemTime`, `AgentId` and `Option` work, too",
    note = "a tuple has 2 to 4 members",
    note = "declare your own type in the agent's module, or with `#[data]`; a struct also needs `#[key]`"
)]
pub trait IndexValue: Sized {
    /// The members of a tuple, as `(A, (B, ()))`. Any other value is its own only member.
    type Members;

    /// Appends the value.
    fn write_value(&self, bytes: &mut Vec<u8>);

    /// Takes a value from the beginning of `bytes`.
    fn read_value(bytes: &mut &[u8]) -> Option<Self>;

    /// Describes the type. If this text changes, the index is rebuilt.
    fn value_type() -> String;
}

/// The value of a row in a search without an index.
impl IndexValue for () {
    type Members = ();

    fn write_value(&self, _: &mut Vec<u8>) {}

    fn read_value(_: &mut &[u8]) -> Option<Self> {
        Some(())
    }

    fn value_type() -> String {
        "()".to_owned()
    }
}

/// An argument of a search that stands for a member of the type `M`.
#[diagnostic::on_unimplemented(message = "this member of the index is a `{M}`, but the search has a `{Self}`")]
pub trait AsMember<M> {
    /// Appends the member.
    fn write_member(&self, bytes: &mut Vec<u8>);
}

/// A tuple with the first of the members `M`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is no prefix of this index: pass a tuple with the first members, such as `(\"ann\",)`"
)]
pub trait Prefix<M> {
    /// The members after the prefix.
    type Rest;

    /// Appends the members.
    fn write_prefix(&self, bytes: &mut Vec<u8>);
}

/// Adds the results of an index's method.
pub fn add_values<V: IndexValue>(values: &mut IndexValues, all: impl IntoIterator<Item = V>) {
    all.into_iter().for_each(|value| values.add(&AsKey(value)));
}

struct AsKey<V>(V);

impl<V: IndexValue> Key for AsKey<V> {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.0.write_value(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        V::read_value(bytes).map(Self)
    }

    fn name() -> String {
        V::value_type()
    }
}

macro_rules! keys {
    ($($key:ty),*) => {$(
        impl IndexValue for $key {
            type Members = (Self, ());

            fn write_value(&self, bytes: &mut Vec<u8>) {
                <Self as Key>::write(self, bytes);
            }

            fn read_value(bytes: &mut &[u8]) -> Option<Self> {
                <Self as Key>::read(bytes)
            }

            fn value_type() -> String {
                <Self as Key>::name()
            }
        }
    )*};
}

keys!(u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128);
keys!(bool, String, Vec<u8>, Uuid, LogTime, SystemTime, AgentId);

/// Floats sort by their numeric value, so `-0.0` is stored as `0.0`. Every NaN is stored as the highest value, because
/// the bits of a NaN depend on the processor.
macro_rules! floats {
    ($($float:ident $bits:ident),*) => {$(
        impl IndexValue for $float {
            type Members = (Self, ());

            fn write_value(&self, bytes: &mut Vec<u8>) {
                let (bits, sign) = (self.to_bits(), !($bits::MAX >> 1));
                let sorted = if self.is_nan() { $bits::MAX } else if *self < 0.0 { !bits } else { bits | sign };
                sorted.write_value(bytes);
            }

            fn read_value(bytes: &mut &[u8]) -> Option<Self> {
                let (sorted, sign) = ($bits::read_value(bytes)?, !($bits::MAX >> 1));
                Some(Self::from_bits(if sorted < sign { !sorted } else { sorted ^ sign }))
            }

            fn value_type() -> String {
                stringify!($float).to_owned()
            }
        }
    )*};
}

floats!(f32 u32, f64 u64);

impl<V: IndexValue> IndexValue for Option<V> {
    type Members = (Self, ());

    fn write_value(&self, bytes: &mut Vec<u8>) {
        self.is_some().write_value(bytes);
        if let Some(value) = self {
            value.write_value(bytes);
        }
    }

    fn read_value(bytes: &mut &[u8]) -> Option<Self> {
        if bool::read_value(bytes)? { V::read_value(bytes).map(Some) } else { Some(None) }
    }

    fn value_type() -> String {
        format!("Option<{}>", V::value_type())
    }
}

macro_rules! tuples {
    ($($($member:ident $index:tt),* => $members:ty;)*) => {$(
        impl<$($member: IndexValue),*> IndexValue for ($($member,)*) {
            type Members = $members;

            fn write_value(&self, bytes: &mut Vec<u8>) {
                $(self.$index.write_value(bytes);)*
            }

            fn read_value(bytes: &mut &[u8]) -> Option<Self> {
                Some(($($member::read_value(bytes)?,)*))
            }

            fn value_type() -> String {
                format!("({})", [$($member::value_type()),*].join(", "))
            }
        }
    )*};
}

tuples! {
    A 0, B 1 => (A, (B, ()));
    A 0, B 1, C 2 => (A, (B, (C, ())));
    A 0, B 1, C 2, D 3 => (A, (B, (C, (D, ()))));
}

impl<M: IndexValue> AsMember<M> for M {
    fn write_member(&self, bytes: &mut Vec<u8>) {
        M::write_value(self, bytes);
    }
}

impl<M: IndexValue> AsMember<M> for &M {
    fn write_member(&self, bytes: &mut Vec<u8>) {
        M::write_value(self, bytes);
    }
}

impl AsMember<String> for &str {
    fn write_member(&self, bytes: &mut Vec<u8>) {
        <str as Key>::write(self, bytes);
    }
}

macro_rules! prefixes {
    ($($($given:ident $member:ident $index:tt),* => $members:ty;)*) => {$(
        impl<$($member, $given: AsMember<$member>,)* R> Prefix<$members> for ($($given,)*) {
            type Rest = R;

            fn write_prefix(&self, bytes: &mut Vec<u8>) {
                $(<$given as AsMember<$member>>::write_member(&self.$index, bytes);)*
            }
        }
    )*};
}

prefixes! {
    W A 0 => (A, R);
    W A 0, X B 1 => (A, (B, R));
    W A 0, X B 1, Y C 2 => (A, (B, (C, R)));
    W A 0, X B 1, Y C 2, Z D 3 => (A, (B, (C, (D, R))));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(value: &impl IndexValue) -> Vec<u8> {
        let mut bytes = Vec::new();
        value.write_value(&mut bytes);
        bytes
    }

    #[test]
    fn floats_sort_by_their_value_with_one_zero_and_one_nan() {
        let all = [f64::NEG_INFINITY, -2.5, -1e-300, 0.0, 1e-300, 19.99, f64::INFINITY, f64::NAN];
        assert!(all.is_sorted_by(|low, high| encoded(low) < encoded(high)));
        for value in all {
            assert_eq!(f64::read_value(&mut &encoded(&value)[..]).unwrap().to_string(), value.to_string());
        }
        assert_eq!(encoded(&(-0.0_f32, -f32::NAN, -1.0_f32)), [128, 0, 0, 0, 255, 255, 255, 255, 64, 127, 255, 255]);
        assert_eq!(<(f32, f64)>::value_type(), "(f32, f64)");
    }

    #[test]
    fn the_encoding_never_changes() {
        type Value = (Option<i8>, Option<bool>, String);
        let (value, mut bytes): (Value, _) = ((Some(-2), None, "a".to_owned()), Vec::new());
        value.write_value(&mut bytes);
        assert_eq!(bytes, [1, 126, 0, 97, 0, 0]);
        assert_eq!(Value::read_value(&mut &bytes[..]), Some(value));
        assert_eq!(Value::value_type(), "(Option<i8>, Option<bool>, String)");
    }
}
