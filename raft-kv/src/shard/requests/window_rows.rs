//! Stores a client's window (`idempotency.rs`) as a row while its key has no value. A cell has the key's text, but a
//! row has only hashes. So the text of a deleted key is in no snapshot or backup, and retries still get their replies.
//!
//! ```text
//!   window in the cell --- the key is deleted ---> row --- the client's next request runs ---> window in the cell
//! ```
//!
//! The row is the mark that an erasure would leave (`Slot::erased_up_to`). In addition, it contains a receipt for each
//! request, with the serial as its name. An older program ignores these, and refuses all serials up to the highest.

use std::collections::BTreeMap;

use rafted_value::LogTime;

use super::id::Named;
use super::idempotency::{KeptReply, Verdict, WINDOW};
use super::receipts::{MAX_MARK_BYTES, Receipt};
use crate::shard::message::Refused;

/// The fingerprint and the reply of each serial.
pub(super) type Records = BTreeMap<u64, (u64, KeptReply)>;

pub(super) fn records<'a>(receipts: impl IntoIterator<Item = Receipt<'a>>) -> Records {
    receipts.into_iter().map(|receipt| (receipt.name() as u64, (receipt.fingerprint(), receipt.kept()))).collect()
}

/// Encodes the mark with the highest [`WINDOW`] serials. A reply is dropped if it needs more than its share of the
/// mark.
pub(super) fn encode(records: &Records, time: LogTime) -> Vec<u8> {
    let (mut content, mut highest) = (Vec::new(), 0);
    for (&serial, (fingerprint, reply)) in records.iter().skip(records.len().saturating_sub(WINDOW)) {
        let with = |reply| Receipt::encode(serial.into(), *fingerprint, time, reply);
        let whole = with(reply);
        content.extend(if whole.len() <= MAX_MARK_BYTES / WINDOW { whole } else { with(&KeptReply::Gone) });
        highest = serial;
    }
    Receipt::encode_mark(0, [highest, 0], time, &content)
}

/// Decides whether a request may run, by the rules of a window in a cell.
pub(super) fn verdict(window: &[u8], named: &Named) -> Verdict {
    let serial = u128::from(named.serial);
    match Receipt::all(window).find(|receipt| receipt.name() == serial) {
        Some(receipt) => receipt.verdict(named.fingerprint),
        None if Receipt::all(window).filter(|receipt| receipt.name() > serial).count() < WINDOW => Verdict::Run,
        None => Verdict::Refused(Refused::SerialTooOld),
    }
}
