//! The rows of a collection whose values were foreign. A foreign row has only serde's bytes, without a format id or a
//! version. So a row counts as foreign unless its last five bytes name a later version and the format of that version.

use std::marker::PhantomData;
use std::sync::Arc;

use rafted_value::{decode, encode};

use crate::agent::collections::row::{RowFormat, TRAILER_BYTES, Via, format_in};
use crate::agent::versions::{FIRST_VERSION, Versioned, decode_version, format_ids};
use crate::stored::state::{HandlerError, failed};

/// Like [`Via`], for values that were foreign before the version `UNTIL`. There, `W` has the format of a `Vec<u8>` with
/// serde's bytes.
#[derive(Debug)]
pub struct OnceForeign<W, const UNTIL: u32>(PhantomData<fn() -> W>);

impl<W: Versioned, const UNTIL: u32> OnceForeign<W, UNTIL> {
    /// Returns the version of a row, or `None` if the row is foreign.
    fn later_version(row: &[u8]) -> Option<u32> {
        let &[form @ .., written] = row.last_chunk::<TRAILER_BYTES>()?;
        let version = u32::from(written) + FIRST_VERSION;
        (version >= UNTIL && format_in::<W>(version) == u32::from_le_bytes(form)).then_some(version)
    }
}

impl<T: Clone, W: Versioned + From<T> + Into<T>, const UNTIL: u32> RowFormat<T> for OnceForeign<W, UNTIL> {
    fn formats() -> Arc<[u32]> {
        format_ids::<W>()
    }

    fn version(row: &[u8]) -> Option<u32> {
        Self::later_version(row).or(Some(UNTIL - 1))
    }

    fn write(value: &T) -> Result<(u32, Vec<u8>), HandlerError> {
        let (version, row) = <Via<W> as RowFormat<T>>::write(value)?;
        if version >= UNTIL {
            return Ok((version, row));
        }
        let foreign: Vec<u8> = decode(&row[..row.len() - TRAILER_BYTES]).map_err(failed)?;
        match Self::later_version(&foreign) {
            Some(_) => Err(failed("this value would be mistaken for a newer row: store it after the upgrade")),
            None => Ok((version, foreign)),
        }
    }

    fn read(row: &[u8]) -> Result<T, HandlerError> {
        if Self::later_version(row).is_some() {
            return <Via<W> as RowFormat<T>>::read(row);
        }
        let bytes = encode(&row.to_vec()).map_err(failed)?;
        decode_version::<W>(UNTIL - 1, &bytes).map(Into::into).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::versions::foreign;

    rafted_value::messages! {
        #[transparent]
        struct Row(#[changed(2, from = u32, was_foreign)] u64);
    }

    #[test]
    fn a_row_stays_foreign_until_its_value_needs_the_later_version() {
        type Format = OnceForeign<Row, 2>;
        assert_eq!(Format::write(&Row(7)), Ok((1, foreign::encode(&7_u32).unwrap())));
        for (value, version) in [(u64::from(u32::MAX), 1), (u64::MAX, 2)] {
            let (_, row) = Format::write(&Row(value)).unwrap();
            assert_eq!(<Format as RowFormat<Row>>::version(&row), Some(version));
            assert_eq!(<Format as RowFormat<Row>>::read(&row), Ok(Row(value)));
        }
        assert_eq!(format_in::<Row>(2), format_in::<u64>(2));
    }
}
