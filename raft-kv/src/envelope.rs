//! An *envelope* is a generic type of this crate that contains one of the user's types, such as `Run<Command>`. The
//! encoding of an envelope depends on the size of its content, so it has as many versions as its content.

use rafted_value::Wire;
use rafted_value::rkyv::rancor::{Fallible, Source};
use rafted_value::rkyv::with::{ArchiveWith, DeserializeWith, Identity, SerializeWith};
use rafted_value::rkyv::{Archive, Deserialize, Place, Serialize};
use rafted_value::versioned_types::generated::{Cursor, Describes, Field, FieldFormat};
use rafted_value::versioned_types::wire::check_sizes;
use rafted_value::versioned_types::{ConversionError, Inline, Layout, Reader, Types, Versioned, Writer};

/// Implements `Versioned` for an envelope. List its variants and fields in the order of their declaration. A field
/// that is not stored like its type names its `FieldFormat`. Each skipped field follows a semicolon.
macro_rules! envelope {
    (struct $name:ident<$inner:ident>($($field:ident $(as $format:ty)?),* $(; $skipped:ident)*)) => {
        envelope!(@impl $name<$inner> {
            fn former_layout(version: u32) -> Layout {
                Layout::of_struct([
                    $(layout_of::<envelope!(@format $($format)?), Self, _>(version, |all| Some(&all.$field))),*
                ])
            }

            fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
                let fields = &mut Cursor(at);
                Ok(Self {
                    $($field: <envelope!(@format $($format)?) as FieldFormat<_>>::read(reader, fields)?,)*
                    $($skipped: Default::default(),)*
                })
            }

            fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
                let fields =
                    vec![$(<envelope!(@format $($format)?) as FieldFormat<_>>::write(&self.$field, writer)?),*];
                Ok(Inline::padded(Self::former_layout(writer.version()), fields))
            }
        });
    };
    (enum $name:ident<$inner:ident> { $($variant:ident($($field:tt $(as $format:ty)?),*),)* }) => {
        envelope!(@impl $name<$inner> {
            fn former_layout(version: u32) -> Layout {
                Layout::of_enum([$(Layout::of_struct([
                    Layout::of::<u8>(),
                    $(layout_of::<envelope!(@format $($format)?), Self, _>(version, |all| {
                        if let Self::$variant { $field: field, .. } = all { Some(field) } else { None }
                    }),)*
                ])),*])
            }

            fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
                enum Tag { $($variant),* }
                let fields = &mut Cursor(at);
                let tag = <Usual as FieldFormat<u8>>::read(reader, fields)?;
                $(if tag == Tag::$variant as u8 {
                    return Ok(Self::$variant {
                        $($field: <envelope!(@format $($format)?) as FieldFormat<_>>::read(reader, fields)?),*
                    });
                })*
                Err(reader.unknown_variant(stringify!($name)))
            }

            fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
                enum Tag { $($variant),* }
                let tag = match self { $(Self::$variant { .. } => Tag::$variant as u8),* };
                let mut fields = vec![writer.plain(tag)?];
                $($(if let Self::$variant { $field: field, .. } = self {
                    fields.push(<envelope!(@format $($format)?) as FieldFormat<_>>::write(field, writer)?);
                })*)*
                Ok(Inline::padded(Self::former_layout(writer.version()), fields))
            }
        });
    };
    (@format) => { Usual };
    (@format $format:ty) => { $format };
    (@impl $name:ident<$inner:ident> { $($functions:tt)* }) => {
        #[allow(clippy::init_numbered_fields, reason = "all variants are built alike")]
        const _: () = {
            use rafted_value::versioned_types::generated::{Cursor, FieldFormat};
            use rafted_value::versioned_types::{ConversionError, Facts, Inline, Layout, Reader, Types, Writer};
            use $crate::envelope::{Usual, layout_of};

            impl<$inner: rafted_value::versioned_types::Versioned> rafted_value::versioned_types::Versioned
                for $name<$inner>
            {
                const FACTS: Facts = $inner::FACTS;
                const NUMBER: u32 = $inner::NUMBER;

                fn describe(types: &mut Types) -> String {
                    format!("{}<{}>", stringify!($name), $inner::describe(types))
                }

                $($functions)*
            }
        };
    };
}
pub(crate) use envelope;

/// Implements `Versioned` for types whose descriptions must not show their private fields. Never rename a public one.
macro_rules! opaque {
    ($($name:ty),*) => {
        $(impl rafted_value::versioned_types::Versioned for $name {
            fn describe(types: &mut rafted_value::versioned_types::Types) -> String {
                $crate::envelope::name_of::<Self>(types)
            }
        })*
    };
}
pub(crate) use opaque;

pub(crate) fn name_of<T>(types: &mut Types) -> String {
    <Field<T, Identity, false> as Describes>::describe(types, 0)
}

/// Returns the layout of a field. The function only shows the field's type to the compiler.
pub(crate) fn layout_of<F: FieldFormat<T>, E, T>(version: u32, _field: fn(&E) -> Option<&T>) -> Layout {
    F::layout(version)
}

/// The format of a field that is stored like its type.
pub(crate) struct Usual;

impl<T: Versioned> FieldFormat<T> for Usual {
    const IS_KNOWN: bool = true;

    fn layout(version: u32) -> Layout {
        <Field<T, Identity, true> as FieldFormat<T>>::layout(version)
    }

    fn read(reader: &mut Reader<'_>, fields: &mut Cursor) -> Result<T, ConversionError> {
        <Field<T, Identity, true> as FieldFormat<T>>::read(reader, fields)
    }

    fn write(value: &T, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        <Field<T, Identity, true> as FieldFormat<T>>::write(value, writer)
    }
}

/// The rkyv wrapper for the content of an envelope. It keeps the format, and refuses a bare `usize` that would be cut.
#[derive(Debug)]
pub struct Uncut;

impl<T: Archive> ArchiveWith<T> for Uncut {
    type Archived = T::Archived;
    type Resolver = T::Resolver;

    fn resolve_with(value: &T, resolver: T::Resolver, out: Place<T::Archived>) {
        value.resolve(resolver, out);
    }
}

impl<T: Wire + Serialize<S>, S: Fallible<Error: Source> + ?Sized> SerializeWith<T, S> for Uncut {
    fn serialize_with(value: &T, serializer: &mut S) -> Result<T::Resolver, S::Error> {
        check_sizes(value).map_err(S::Error::new)?;
        <T as Serialize<S>>::serialize(value, serializer)
    }
}

impl<A: Deserialize<T, D>, T, D: Fallible + ?Sized> DeserializeWith<A, T, D> for Uncut {
    fn deserialize_with(archived: &A, deserializer: &mut D) -> Result<T, D::Error> {
        archived.deserialize(deserializer)
    }
}
