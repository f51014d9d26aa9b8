//! The earlier versions of a `BTreeMap`. rkyv stores it as a complete tree, whose lowest level fills from the left.
//!
//! ```text
//!   map:    pointer to the root | number of entries
//!   leaf:   0 | 5 keys | 5 values | number of entries
//!   inner:  1 | 5 keys | 5 values | 6 pointers to children
//! ```

use std::collections::BTreeMap;
use std::collections::btree_map::Iter;

use super::key_facts;
use crate::layout::{ConversionError, Cursor, Layout};
use crate::reader::Reader;
use crate::shape::Types;
use crate::versioned::{Facts, Versioned, check_sizes, layout, read, write};
use crate::wire::CutSize;
use crate::writer::{Inline, Writer};

const ENTRIES: usize = 5;
const CHILDREN: usize = ENTRIES + 1;
const LEAF: u8 = 0;
const INNER: u8 = 1;

impl<K: Versioned + Ord, V: Versioned> Versioned for BTreeMap<K, V>
where
    K::Archived: Ord,
{
    const FACTS: Facts = key_facts::<K>().and(V::FACTS);
    const NUMBER: u32 = V::NUMBER;

    fn describe(types: &mut Types) -> String {
        format!("BTreeMap<{}, {}>", K::describe(types), V::describe(types))
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        let (fields, mut map) = (&mut Cursor(at), Self::new());
        read_child(reader, fields, &mut map)?;
        if map.len() == reader.count(fields)? { Ok(map) } else { Err(reader.invalid("a map has a wrong length")) }
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        let count = self.len();
        let inner_levels = count.max(1).ilog(CHILDREN);
        let mut in_leaves = count + 1 - CHILDREN.pow(inner_levels);
        let root = write_child(&mut self.iter(), inner_levels, &mut in_leaves, writer)?;
        Ok(Inline::of_struct(vec![root, Inline::count(count)]))
    }

    fn check_sizes(&self) -> Result<(), CutSize> {
        check_sizes(self.keys()).and_then(|()| check_sizes(self.values()))
    }
}

/// Reads the subtree behind the next pointer of `parent`.
fn read_child<K: Versioned + Ord, V: Versioned>(
    reader: &mut Reader<'_>,
    parent: &mut Cursor,
    map: &mut BTreeMap<K, V>,
) -> Result<(), ConversionError> {
    let Some(at) = reader.optional_pointer(parent)? else { return Ok(()) };
    let (key, value) = (layout::<K>(reader.version()), layout::<V>(reader.version()));
    let node = Layout::of_struct([Layout::TAG, key.times(ENTRIES), value.times(ENTRIES)]);
    reader.follow((at, node), |reader| {
        let (fields, tail) = (&mut Cursor(at), &mut Cursor(at + node.size));
        let count = match reader.tag(fields)? {
            LEAF => reader.count(tail)?.min(ENTRIES),
            INNER => (0..CHILDREN).try_for_each(|_| read_child(reader, tail, map)).map(|()| ENTRIES)?,
            _ => return Err(reader.invalid("a node of a map has an invalid tag")),
        };
        let (keys, values) = (fields.take(key.times(ENTRIES)), fields.take(value.times(ENTRIES)));
        for index in 0..count {
            map.insert(read(reader, keys + index * key.size)?, read(reader, values + index * value.size)?);
        }
        Ok(())
    })
}

/// Writes a subtree, and returns the pointer to it. `in_leaves` counts the entries that are left for the lowest level.
fn write_child<K: Versioned, V: Versioned>(
    entries: &mut Iter<'_, K, V>,
    inner_levels: u32,
    in_leaves: &mut usize,
    writer: &mut Writer<'_>,
) -> Result<Inline, ConversionError> {
    let (mut own, mut tail) = (Vec::new(), Vec::new());
    let is_inner = inner_levels > 1 || inner_levels == 1 && *in_leaves > 0;
    if is_inner {
        for child in 0..CHILDREN {
            own.extend(entries.take(child.min(1)));
            tail.push(write_child(entries, inner_levels - 1, in_leaves, writer)?);
        }
    } else if inner_levels == 1 {
        own.extend(entries.take(ENTRIES));
        tail.push(Inline::count(ENTRIES));
    } else if *in_leaves > 0 {
        own.extend(entries.take(ENTRIES.min(*in_leaves)));
        *in_leaves -= own.len();
        tail.push(Inline::count(own.len()));
    } else {
        return Ok(Inline::pointer(None));
    }
    let (mut keys, mut values) = (Vec::new(), Vec::new());
    for (key, value) in own {
        keys.push(write(key, writer)?);
        values.push(write(value, writer)?);
    }
    let node = Inline::of_struct(vec![
        Inline::tag(if is_inner { INNER } else { LEAF }),
        Inline::padded(layout::<K>(writer.version()).times(ENTRIES), keys),
        Inline::padded(layout::<V>(writer.version()).times(ENTRIES), values),
    ]);
    Ok(Inline::pointer(Some(writer.place(Inline::of_struct(vec![node, Inline::of_struct(tail)]))?)))
}
