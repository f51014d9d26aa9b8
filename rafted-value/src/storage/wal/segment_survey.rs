//! Finds the segment files in the directory of a log, and classifies them by their headers. It writes nothing. A header
//! contains a *salt* and a *use number*. The salt is a random value that all segments of a log share. Files are reused,
//! and a file gets a new, higher use number each time it becomes the active segment (the one being written).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::WalError;
use super::record::{
    FIRST_OFFSET, FORMAT_VERSION, SEGMENT_HEADER_BYTES, Salt, SegmentHeader, SegmentHeaderError, UNUSED,
};
use super::scan::{Flaw, find_header};
use super::segment::{SegmentFile, segment_number};
use crate::disk::Disk;

/// The file of a segment.
pub(super) struct SurveyedSegment {
    pub(super) segment: SegmentFile,
    pub(super) length: u64,
    /// The header; `None` if the file has no valid one.
    pub(super) header: Option<SegmentHeader>,
}

/// A segment that is or once was the active segment. Its content may be obsolete by now.
pub(super) struct UsedSegment {
    pub(super) segment: SegmentFile,
    pub(super) length: u64,
    pub(super) header: SegmentHeader,
}

/// The segments in a directory.
#[derive(Default)]
pub(super) struct Survey {
    /// The salt that all segments share; `None` if no segment has a valid header.
    pub(super) salt: Option<Salt>,
    /// The segments that have a use number, keyed by that number.
    pub(super) used: BTreeMap<u64, UsedSegment>,
    /// Segments that are not in use.
    pub(super) spares: Vec<SurveyedSegment>,
    pub(super) next_number: u32,
}

impl UsedSegment {
    pub(super) fn error_for(&self, flaw: Flaw) -> WalError {
        match flaw {
            Flaw::Damage { offset, what } => self.segment.damage(offset, what),
            Flaw::Version { offset, found } => {
                let (file, found, supported) = (self.segment.path.clone(), u32::from(found), u32::from(FORMAT_VERSION));
                WalError::Version { file, offset, found, supported }
            }
        }
    }

    /// Replaces the content of `bytes` with the content of the file.
    pub(super) fn read_into(&self, bytes: &mut Vec<u8>) -> Result<(), WalError> {
        read_into(&self.segment, self.length, bytes)
    }
}

impl SegmentFile {
    pub(super) fn damage(&self, offset: u64, what: impl Into<String>) -> WalError {
        WalError::Damage { file: self.path.clone(), offset, what: what.into() }
    }
}

pub(super) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError {
    let path: PathBuf = path.to_owned();
    move |source| WalError::Io { action, path, source }
}

/// Reads and classifies the headers of all segments.
pub(super) fn survey(disk: &dyn Disk, dir: &Path) -> Result<Survey, WalError> {
    let (all, next_number) = find(disk, dir)?;
    let salt = common_salt(&all)?;
    let mut survey = Survey { salt, used: BTreeMap::new(), spares: Vec::new(), next_number };
    let mut suspects = Vec::new();
    for found in all {
        match found.header {
            Some(header) if header.use_number == UNUSED => survey.spares.push(found),
            Some(header) => {
                let SurveyedSegment { segment, length, .. } = found;
                let found = UsedSegment { segment, length, header };
                if let Some(twin) = survey.used.insert(header.use_number, found) {
                    return Err(twin.segment.damage(32, format!("use number {} occurs twice", header.use_number)));
                }
            }
            None => suspects.push(found),
        }
    }
    let newest = survey.used.last_key_value().map(|(&use_number, _)| use_number);
    for suspect in suspects {
        check_unused(&suspect, salt, newest.unwrap_or(UNUSED) + 1)?;
        survey.spares.push(suspect);
    }
    if let (None, Some(spare)) = (newest, survey.spares.first().filter(|_| salt.is_some())) {
        // A new log first syncs the header of its first active segment, and only then creates spares. So a directory
        // with a spare must also have a used segment.
        return Err(spare.segment.damage(0, "there are only spare segments; the segments with data are missing"));
    }
    Ok(survey)
}

fn find(disk: &dyn Disk, dir: &Path) -> Result<(Vec<SurveyedSegment>, u32), WalError> {
    let mut all = Vec::new();
    let mut next_number = 1;
    for name in disk.list(dir).map_err(failed("list", dir))? {
        let Some(number) = segment_number(&name) else {
            continue;
        };
        next_number = next_number.max(number.saturating_add(1));
        let path = dir.join(&name);
        let file = disk.open(&path).map_err(failed("open", &path))?;
        let length = file.len().map_err(failed("read", &path))?;
        let mut header = vec![0; SEGMENT_HEADER_BYTES.min(length as usize)];
        file.read_at(&mut header, 0).map_err(failed("read", &path))?;
        let header = match SegmentHeader::decode(&header) {
            Ok(header) => Some(header),
            Err(SegmentHeaderError::Invalid) => None,
            Err(SegmentHeaderError::Version(found)) => {
                return Err(WalError::Version { file: path, offset: 0, found, supported: u32::from(FORMAT_VERSION) });
            }
        };
        all.push(SurveyedSegment { segment: SegmentFile { path, file }, length, header });
    }
    Ok((all, next_number))
}

fn common_salt(found: &[SurveyedSegment]) -> Result<Option<Salt>, WalError> {
    let mut common: Option<Salt> = None;
    for found in found {
        match (found.header, common) {
            (Some(header), None) => common = Some(header.salt),
            (Some(header), Some(salt)) if header.salt != salt => {
                return Err(WalError::Foreign { file: found.segment.path.clone() });
            }
            _ => {}
        }
    }
    Ok(common)
}

/// Checks that a segment without a valid header contains no needed data. An invalid header is harmless if the node
/// crashed while creating or activating the segment. In that case, the segment has no new batch, because the header is
/// synced before any batch is written.
///
/// So this function searches the segment for a new batch: one with the use number `next_use`, which follows the highest
/// number in any valid header. If it finds such a batch, the header was once valid and is now damaged.
fn check_unused(suspect: &SurveyedSegment, salt: Option<Salt>, next_use: u64) -> Result<(), WalError> {
    let mut bytes = Vec::new();
    read_into(&suspect.segment, suspect.length, &mut bytes)?;
    let body = bytes.get(SEGMENT_HEADER_BYTES..).unwrap_or_default();
    let written = match salt {
        Some(salt) => find_header(&bytes, FIRST_OFFSET as usize, &salt, next_use, |_| true).is_some(),
        None => body.iter().any(|&byte| byte != 0),
    };
    if written { Err(suspect.segment.damage(0, "the segment's header is not valid")) } else { Ok(()) }
}

fn read_into(segment: &SegmentFile, length: u64, bytes: &mut Vec<u8>) -> Result<(), WalError> {
    // The buffer is not cleared first, because the read overwrites all of it.
    bytes.resize(length as usize, 0);
    segment.file.read_at(bytes, 0).map_err(failed("read", &segment.path))
}
