//! The pieces of a snapshot. Each version has only added pieces at the end.

use rafted_value::{Forms, PieceError, PieceReader, PieceWriter, UpgradeError, Value as _};

use super::{QuotaGroup, check_version};
use crate::forms::{BACKUPS_SINCE, DRILLS_SINCE, KEY_SCOPES_SINCE, QUOTAS, RESTORES_SINCE, UNPAGED_VERSION};

impl QuotaGroup {
    /// Returns `false` if this version cannot be written.
    pub(super) fn write_snapshot(&self, version: u32, pieces: &mut PieceWriter<'_>) -> Result<bool, PieceError> {
        let oldest = if self.drill_since.is_some() { DRILLS_SINCE } else { QUOTAS.at(Forms::OLDEST) };
        if !(oldest..=Self::VERSION).contains(&version) || (version < KEY_SCOPES_SINCE && !self.key_scopes.is_empty()) {
            return Ok(false);
        }
        pieces.write(self)?;
        pieces.write(&self.partial)?;
        pieces.write(&self.stored_bytes())?;
        pieces.write(&(self.restores.clone(), self.restore_steps))?;
        pieces.write(&self.backups)?;
        if version >= DRILLS_SINCE {
            pieces.write(&self.drill_since)?;
        }
        if version >= KEY_SCOPES_SINCE {
            pieces.write(&self.key_scopes)?;
        }
        Ok(true)
    }

    pub(super) fn read_snapshot(version: u32, pieces: &mut PieceReader<'_>) -> Result<Self, UpgradeError> {
        check_version(version)?;
        let mut group: Self = pieces.read()?.ok_or(PieceError::Missing)?;
        if version > UNPAGED_VERSION {
            group.partial = pieces.read()?.ok_or(PieceError::Missing)?;
            group.restore_bytes(pieces.read()?.ok_or(PieceError::Missing)?);
        }
        if version >= RESTORES_SINCE {
            (group.restores, group.restore_steps) = pieces.read()?.ok_or(PieceError::Missing)?;
        }
        if version >= BACKUPS_SINCE {
            group.backups = pieces.read()?.ok_or(PieceError::Missing)?;
        }
        if version >= DRILLS_SINCE {
            group.drill_since = pieces.read()?.ok_or(PieceError::Missing)?;
        }
        if version >= KEY_SCOPES_SINCE {
            group.key_scopes = pieces.read()?.ok_or(PieceError::Missing)?;
        }
        group.reserving = group.ledger.quotas().filter(|quota| group.is_reserving(quota)).map(str::to_owned).collect();
        Ok(group)
    }
}
