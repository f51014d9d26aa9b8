//! Encodes the states that workers save, together with a description of their type. A saved state outlives all nodes,
//! so nothing else would keep a later program from misreading it.
//!
//! ```text
//! MAGIC | length of the description, u32 | the description | zeros to 16 | the archive
//! ```
//!
//! An archive is read from its end, so a program that knows no header ignores it. A state has no header if an earlier
//! release has saved it, if it is empty, or if the header would make it too large.

use raft_fleet::batched_comm::formats::describe;
use raft_fleet::batched_comm::{Wire, encode};
use raft_fleet::rafted_value::versioned_types::Description;

use crate::state_store::MAX_SAVED_BYTES;
use crate::wire::read;

const MAGIC: &[u8] = b"\xffworkertypes";
const ALIGNMENT: usize = 16;

/// The format in which this program saves the states of one kind of worker.
pub(crate) struct SavedFormat {
    description: Description,
    header: Vec<u8>,
}

impl SavedFormat {
    pub(super) fn of<S: Wire>() -> Self {
        let description = describe::<S>();
        let text = description.text();
        let mut header =
            [MAGIC, &u32::try_from(text.len()).unwrap_or(u32::MAX).to_le_bytes(), text.as_bytes()].concat();
        header.resize(header.len().next_multiple_of(ALIGNMENT), 0);
        Self { description, header }
    }

    pub(super) fn write<S: Wire>(&self, state: &S) -> Result<Vec<u8>, String> {
        let archive = encode(state).map_err(|error| error.to_string())?;
        if archive.len() > MAX_SAVED_BYTES {
            return Err(format!("the state has {} bytes, and the limit is {MAX_SAVED_BYTES}", archive.len()));
        }
        let has_header = !archive.is_empty() && self.header.len() + archive.len() <= MAX_SAVED_BYTES;
        Ok([if has_header { &self.header[..] } else { &[] }, &archive].concat())
    }

    pub(super) fn read<S: Wire>(&self, bytes: &[u8]) -> Result<S, String> {
        if !bytes.starts_with(&self.header)
            && let Some(saved) = description_in(bytes)
            && !saved.is_same(&self.description)
            && !saved.differs_only_in_last_variants(&self.description)
            && let Some(difference) = saved.differences(&self.description).iter().find(|one| !one.is_harmless())
        {
            return Err(format!(
                "it was saved with another type, and in this program {difference}. Undo that change, or mark a rename \
                 with `#[was]`. To delete the state instead, unregister the name"
            ));
        }
        read(bytes)
    }
}

fn description_in(bytes: &[u8]) -> Option<Description> {
    let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    Description::parse(std::str::from_utf8(rest.get(..u32::from_le_bytes(*length) as usize)?).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    raft_fleet::rafted_value::messages! {
        struct Debt { owner: String, cents: u64 }
        struct Credit { owner: String, points: u64 }
    }

    #[test]
    fn a_state_is_read_with_or_without_its_header_but_not_as_another_type() {
        let (format, debt) = (SavedFormat::of::<Debt>(), Debt { owner: "an owner with a long name".into(), cents: 7 });
        let saved = format.write(&debt).unwrap();
        assert_eq!(format.read(&saved), Ok(debt.clone()));
        assert_eq!(read(&saved), Ok(debt.clone()), "an earlier release reads it after a rollback");
        assert_eq!(format.read(&encode(&debt).unwrap()), Ok(debt), "an earlier release has saved it");
        let refusal = SavedFormat::of::<Credit>().read::<Credit>(&saved).unwrap_err();
        assert!(refusal.contains("`Credit::points` replaces `cents`"), "{refusal}");
        assert_eq!(SavedFormat::of::<()>().write(&()), Ok(Vec::new()));
        let largest = vec![1_u8; MAX_SAVED_BYTES - 8];
        assert_eq!(SavedFormat::of::<Vec<u8>>().write(&largest).unwrap().len(), MAX_SAVED_BYTES);
    }
}
