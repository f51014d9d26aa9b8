//! The earlier versions of a `HashMap`.
//!
//! ```text
//!   table:  buckets, from the last to the first | one control byte for each bucket | further control bytes
//!   map:    pointer to the control bytes | number of entries | number of buckets
//! ```
//!
//! The bucket of an entry depends only on the hashes of the keys. So rkyv arranges a table of the entries' numbers, and
//! this file replaces each number with its entry.

use std::collections::HashMap;
use std::hash::Hash;

use rkyv::Archived;
use rkyv::collections::swiss_table::ArchivedHashTable;
use rkyv::hash::{FxHasher64, hash_value};
use rkyv::rancor::{Error, Strategy};
use rkyv::ser::Serializer;
use rkyv::ser::allocator::Arena;

use super::key_facts;
use crate::layout::{ConversionError, Cursor};
use crate::reader::Reader;
use crate::shape::Types;
use crate::versioned::{Facts, Versioned, check_sizes, layout, read, write};
use crate::wire::CutSize;
use crate::writer::{Inline, Writer};

/// At most 7 of 8 buckets are used.
const LOAD: (usize, usize) = (7, 8);
/// This bit is set in the control byte of an empty bucket.
const EMPTY: u8 = 0x80;

/// The number of an entry, counted from 1. An empty bucket has 0.
type Number = [u8; size_of::<usize>()];

impl<K: Versioned + Hash + Eq, V: Versioned> Versioned for HashMap<K, V>
where
    K::Archived: Hash + Eq,
{
    const FACTS: Facts = key_facts::<K>().and(V::FACTS);
    const NUMBER: u32 = V::NUMBER;

    fn describe(types: &mut Types) -> String {
        format!("HashMap<{}, {}>", K::describe(types), V::describe(types))
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        let (fields, entry, mut map) = (&mut Cursor(at), layout::<(K, V)>(reader.version()), Self::new());
        let controls = reader.optional_pointer(fields)?.unwrap_or(0);
        let (count, buckets) = (reader.count(fields)?, reader.count(fields)?);
        let table = entry.times(buckets);
        let start = controls.checked_sub(table.size).ok_or_else(|| reader.invalid("a map lies outside the bytes"))?;
        reader.follow((start, table), |reader| {
            for bucket in 0..buckets {
                if reader.tag(&mut Cursor(controls + bucket))? & EMPTY == 0 {
                    map.extend([read::<(K, V)>(reader, controls - (bucket + 1) * entry.size)?]);
                }
            }
            if map.len() == count { Ok(map) } else { Err(reader.invalid("a map has a wrong length")) }
        })
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        let (count, entry) = (self.len(), layout::<(K, V)>(writer.version()));
        let (hashes, entries): (Vec<_>, Vec<_>) =
            self.iter().map(|entry| (hash_value::<K, FxHasher64>(entry.0), entry)).unzip();
        let buckets = if count == 0 { 0 } else { (count * LOAD.1 / LOAD.0).max(count + 1) };
        let arranged = arrange(hashes).map_err(|error| writer.failed(error))?;
        let (numbers, controls) = arranged.split_at(buckets * size_of::<Number>());
        let mut table = Vec::with_capacity(buckets);
        for number in numbers.as_chunks().0.iter().rev() {
            let fields = match usize::from_le_bytes(*number).checked_sub(1).and_then(|index| entries.get(index)) {
                Some(&(key, value)) => vec![write(key, writer)?, write(value, writer)?],
                None => Vec::new(),
            };
            table.push(Inline::padded(entry, fields));
        }
        table.reverse();
        writer.place(Inline::of_struct(table))?;
        let pointer = Inline::pointer((count > 0).then(|| writer.append(controls)));
        Ok(Inline::of_struct(vec![pointer, Inline::count(count), Inline::count(buckets)]))
    }

    fn check_sizes(&self) -> Result<(), CutSize> {
        check_sizes(self.keys()).and_then(|()| check_sizes(self.values()))
    }
}

/// Returns the table of the entries' numbers.
fn arrange(hashes: Vec<u64>) -> Result<Vec<u8>, Error> {
    let (numbers, mut arena) = ((1..hashes.len() + 1).map(usize::to_le_bytes), Arena::new());
    let mut output = Serializer::new(Vec::new(), arena.acquire(), ());
    let (hashes, into) = (hashes.into_iter(), Strategy::<_, Error>::wrap(&mut output));
    ArchivedHashTable::<Archived<Number>>::serialize_from_iter::<_, Number, _, _>(numbers, hashes, LOAD, into)?;
    Ok(output.into_writer())
}
