//! Writes fields as little-endian bytes, and reads them back in the same order. Reading checks every length against the
//! bytes that are left. So a corrupt length or count cannot make the reader allocate more memory than the size of the
//! input.
//!
//! This module encodes the data on disk and the messages between replicas. Types that users define are encoded by rkyv
//! instead (`value/wire.rs`). The custom encoding of this module has two advantages over rkyv. First, stored data can
//! begin with a version number, and tests can compare the data with known bytes. Second, a log entry is copied only
//! once on its way from the network to the log's queue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Buf, Bytes};

/// The bytes end early, or a field has a value that is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed {0}")]
pub struct Malformed(pub &'static str);

/// Appends fields to a buffer.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    bytes: Vec<u8>,
}

impl Writer {
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self { bytes: Vec::with_capacity(capacity) }
    }

    /// Writes a count or length in four bytes. Four bytes are enough, because messages and the headers of snapshots are
    /// limited to far less than 4 GiB.
    pub(crate) fn length(&mut self, value: usize) {
        self.u32(u32::try_from(value).unwrap_or(u32::MAX));
    }

    pub(crate) fn slice(&mut self, value: &[u8]) {
        self.length(value.len());
        self.bytes.extend_from_slice(value);
    }

    pub(crate) fn str(&mut self, value: &str) {
        self.slice(value.as_bytes());
    }

    pub(crate) fn raw(&mut self, value: &[u8]) {
        self.bytes.extend_from_slice(value);
    }

    pub(crate) fn option<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        match value {
            None => self.u8(0),
            Some(value) => {
                self.u8(1);
                write(self, value);
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn into_bytes(self) -> Bytes {
        Bytes::from(self.bytes)
    }
}

/// Reads fields from a buffer. Slices that it returns share the buffer.
#[derive(Debug)]
pub(crate) struct Reader {
    bytes: Bytes,
    what: &'static str,
}

impl Reader {
    /// `what` is the name of the data, for error messages.
    pub(crate) fn new(bytes: Bytes, what: &'static str) -> Self {
        Self { bytes, what }
    }

    /// Skips the next byte if it is `byte`, and returns whether it was.
    pub(crate) fn skip(&mut self, byte: u8) -> bool {
        let is_next = self.bytes.first() == Some(&byte);
        self.bytes.advance(usize::from(is_next));
        is_next
    }

    fn need(&self, count: usize) -> Result<(), Malformed> {
        if self.bytes.len() < count { Err(self.malformed()) } else { Ok(()) }
    }

    pub(crate) fn malformed(&self) -> Malformed {
        Malformed(self.what)
    }

    pub(crate) fn slice(&mut self) -> Result<Bytes, Malformed> {
        let length = self.u32()? as usize;
        self.need(length)?;
        Ok(self.bytes.split_to(length))
    }

    pub(crate) fn string(&mut self) -> Result<String, Malformed> {
        let bytes = self.slice()?;
        String::from_utf8(bytes.to_vec()).map_err(|_| self.malformed())
    }

    /// Reads an item count. Fails if the remaining bytes cannot hold that many items of `least` bytes each.
    pub(crate) fn count(&mut self, least: usize) -> Result<usize, Malformed> {
        let count = self.u32()? as usize;
        self.need(count.saturating_mul(least.max(1)))?;
        Ok(count)
    }

    pub(crate) fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Option<T>, Malformed> {
        match self.u8()? {
            0 => Ok(None),
            1 => read(self).map(Some),
            _ => Err(self.malformed()),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(crate) fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.bytes)
    }

    /// Finishes reading. Returns an error if bytes are left over.
    pub(crate) fn end(self) -> Result<(), Malformed> {
        if self.bytes.is_empty() { Ok(()) } else { Err(self.malformed()) }
    }
}

/// A type with a fixed encoding.
pub(crate) trait Coded: Sized {
    fn write(&self, writer: &mut Writer);
    fn read(reader: &mut Reader) -> Result<Self, Malformed>;
}

/// Implements [`Coded`] for structs and enums, given a list of their fields. Fields are written in the listed order.
/// For an enum, the number of the variant comes first. `as u32` writes a `usize` field in four bytes.
macro_rules! coded {
    (@write $writer:ident $field:ident) => { $crate::codec::Coded::write($field, $writer) };
    (@write $writer:ident $field:ident u32) => { $writer.length(*$field) };
    (@read $reader:ident $field:ident) => { $crate::codec::Coded::read($reader)? };
    (@read $reader:ident $field:ident u32) => { $reader.u32()? as usize };
    (struct $type:ident { $($field:ident),+ }) => {
        impl $crate::codec::Coded for $type {
            fn write(&self, writer: &mut $crate::codec::Writer) {
                let Self { $($field),+ } = self;
                $($crate::codec::coded!(@write writer $field);)+
            }

            fn read(reader: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::Malformed> {
                Ok(Self { $($field: $crate::codec::coded!(@read reader $field)),+ })
            }
        }
    };
    (enum $type:ident {
        $($number:tt => $variant:ident $(($inner:ident))? $({ $($field:ident $(as $form:ident)?),+ })?,)+
    }) => {
        impl $crate::codec::Coded for $type {
            fn write(&self, writer: &mut $crate::codec::Writer) {
                match self {
                    $(Self::$variant $(($inner))? $({ $($field),+ })? => {
                        writer.u8($number);
                        $($crate::codec::coded!(@write writer $inner);)?
                        $($($crate::codec::coded!(@write writer $field $($form)?);)+)?
                    })+
                }
            }

            fn read(reader: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::Malformed> {
                Ok(match reader.u8()? {
                    $($number => Self::$variant
                        $(($crate::codec::coded!(@read reader $inner)))?
                        $({ $($field: $crate::codec::coded!(@read reader $field $($form)?)),+ })?,)+
                    _ => return Err(reader.malformed()),
                })
            }
        }
    };
}
pub(crate) use coded;

/// For each integer type, adds a method to [`Writer`] and to [`Reader`], and implements [`Coded`] with these methods.
macro_rules! numbers {
    ($($number:ident $get:ident,)+) => {
        impl Writer {
            $(pub(crate) fn $number(&mut self, value: $number) {
                self.bytes.extend_from_slice(&value.to_le_bytes());
            })+
        }

        impl Reader {
            $(pub(crate) fn $number(&mut self) -> Result<$number, Malformed> {
                self.need(size_of::<$number>())?;
                Ok(self.bytes.$get())
            })+
        }

        $(impl Coded for $number {
            fn write(&self, writer: &mut Writer) {
                writer.$number(*self);
            }

            fn read(reader: &mut Reader) -> Result<Self, Malformed> {
                reader.$number()
            }
        })+
    };
}
numbers!(u8 get_u8, u32 get_u32_le, u64 get_u64_le, u128 get_u128_le,);

impl Coded for usize {
    fn write(&self, writer: &mut Writer) {
        writer.u64(*self as u64);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        // On a 32-bit platform, a number that does not fit is read as `usize::MAX`. That value still exceeds every
        // limit, so later checks refuse it.
        Ok(Self::try_from(reader.u64()?).unwrap_or(Self::MAX))
    }
}

impl Coded for bool {
    fn write(&self, writer: &mut Writer) {
        writer.u8(u8::from(*self));
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        match reader.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(reader.malformed()),
        }
    }
}

/// Written as milliseconds.
impl Coded for Duration {
    fn write(&self, writer: &mut Writer) {
        writer.u64(u64::try_from(self.as_millis()).unwrap_or(u64::MAX));
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(Self::from_millis(reader.u64()?))
    }
}

impl Coded for String {
    fn write(&self, writer: &mut Writer) {
        writer.str(self);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        reader.string()
    }
}

/// Written without a length, so it must be the last field: reading takes all bytes that are left.
impl Coded for Bytes {
    fn write(&self, writer: &mut Writer) {
        writer.raw(self);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(reader.rest())
    }
}

impl<T: Coded> Coded for Option<T> {
    fn write(&self, writer: &mut Writer) {
        writer.option(self.as_ref(), |writer, value| value.write(writer));
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        reader.option(T::read)
    }
}

impl<A: Coded, B: Coded> Coded for (A, B) {
    fn write(&self, writer: &mut Writer) {
        self.0.write(writer);
        self.1.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok((A::read(reader)?, B::read(reader)?))
    }
}

impl<T: Coded> Coded for Vec<T> {
    fn write(&self, writer: &mut Writer) {
        writer.length(self.len());
        self.iter().for_each(|item| item.write(writer));
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        read_all(reader)
    }
}

impl<T: Coded + Ord> Coded for BTreeSet<T> {
    fn write(&self, writer: &mut Writer) {
        writer.length(self.len());
        self.iter().for_each(|item| item.write(writer));
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        read_all(reader)
    }
}

impl<K: Coded + Ord, V: Coded> Coded for BTreeMap<K, V> {
    fn write(&self, writer: &mut Writer) {
        writer.length(self.len());
        for (key, value) in self {
            key.write(writer);
            value.write(writer);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        read_all(reader)
    }
}

/// Reads a count and that many items. It allocates no memory for items that have not been read yet.
pub(crate) fn read_all<T: Coded, C: FromIterator<T>>(reader: &mut Reader) -> Result<C, Malformed> {
    (0..reader.count(1)?).map(|_| T::read(reader)).collect()
}
