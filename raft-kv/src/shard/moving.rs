//! Carries out a move in all parts of a shard. `moves.rs` decides whether a step or chunk is allowed, and what a step
//! means for the keys.

use rafted_value::{Context, LogTime, Table};

use super::Shard;
use super::cells::Cells;
use super::indexes::Member;
use super::message::{Chunk, StepTaken};
use super::moves::{Cursor, KeyAction, Step, StepRefused};
use super::requests::{Slot, is_receipt};
use super::row_store::{Doomed, SWEPT_PER_TICK};
use super::version::reads_schema;
use crate::hash::HashRange;
use crate::history::layout::is_history;
use crate::history::time_of_version;
use crate::index::layout::is_terms;
use crate::keyed_value::{KeyedValue, recording};
use crate::rows::batch::RowBatch;
use crate::rows::layout::{HISTORY_RULES, INDEX_RULES, Space, after_prefix};

/// Whether the receipts of a chunk lie in an empty part of the table, so that none needs a lookup.
fn has_only_new_receipts(rows: &RowBatch, table: &Table) -> bool {
    let receipts: Vec<&[u8]> = rows.iter().map(|(row, _)| row).filter(|row| is_receipt(row)).collect();
    let [first, .., last] = receipts[..] else { return false };
    receipts.is_sorted_by(|a, b| a < b) && table.range(first, &after_prefix(last)).next().is_none()
}

impl<K: KeyedValue> Shard<K> {
    pub(super) fn take(&mut self, context: &Context<'_>, step: Step) -> Result<StepTaken, StepRefused> {
        // Normally, the previous move has left no strays.
        while matches!(step, Step::Receive { .. }) && self.delete_strays() {}
        let (served, now) = (self.served(), context.log_time());
        let action = self.moves.take(step, now, !self.checkpoints.is_empty())?;
        if served != self.served() {
            self.journal.stop();
        }
        match action {
            KeyAction::NextRound { .. } => {
                if !self.histories.rules().0.is_empty() {
                    self.moves.changes_mut(false).rows.insert(HISTORY_RULES.into());
                }
                if self.indexes.is_in_use() {
                    self.moves.changes_mut(false).rows.insert(INDEX_RULES.into());
                }
            }
            KeyAction::Already | KeyAction::Changed | KeyAction::ForgetNoted => {}
            KeyAction::Join(range) => {
                if let Step::Own { frozen, .. } = step {
                    self.last_version = self.last_version.max(frozen.last_version);
                    // Advance this shard's log time to that of the source. Once a request has expired, a shard refuses
                    // its retries, and may delete the request's record (see the sessions of `rafted-value`). So this
                    // shard may have received no record of a request that expired at the source. With an earlier log
                    // time, this shard would accept a retry, and run the request a second time.
                    context.advance_log_time(LogTime::from_millis(frozen.log_time));
                }
                self.histories.adopt_rules(served.is_none(), time_of_version(self.next_version(context.log_time())));
                self.indexes.adopt_rules(served.is_none());
                self.cells.add(range, self.incoming.take());
                if self.indexes.is_in_use() {
                    recording::<K>().on_unindexed(context);
                }
            }
            KeyAction::ForgetReceived => {
                self.histories.receive_rules(None);
                self.indexes.receive_rules(None);
                let received = self.incoming.take();
                self.discard([received]);
            }
            KeyAction::Forget(range) => {
                self.parker().drop_range(range);
                let moved = self.cells.take_range(range);
                self.discard([moved]);
            }
            KeyAction::ForgetAll => {
                let all = [std::mem::take(&mut self.cells), self.incoming.take()];
                self.discard(all);
            }
            KeyAction::Sweep => {
                self.delete_strays();
                self.discarded.sweep();
            }
        }
        Ok(self.step_taken(context))
    }

    /// Installs a chunk. On an error, the shard is unchanged.
    pub(super) fn install(&mut self, context: &Context<'_>, mut chunk: Chunk) -> Result<StepTaken, StepRefused> {
        if !reads_schema::<K>(chunk.schema) {
            let (found, known) = (chunk.schema, K::VERSION);
            let reason = format!("the chunk has values of version {found}, but this program has {known}");
            // The attributes of that version were deleted. A program that had them has installed this chunk.
            if let Some(oldest) = K::VERSIONS.map(|versions| versions.parts.oldest).filter(|oldest| found < *oldest) {
                context.cannot_run(format_args!(
                    "keys of version {found} have moved here, but this program has `versions!({oldest}..)`: restore \
                     the attributes of the older versions"
                ));
            }
            return Err(StepRefused::Unreadable { reason });
        }
        let has_rows = chunk.is_block() || matches!(chunk.from, Cursor::Rows(_));
        let rows = RowBatch(if has_rows { std::mem::take(&mut chunk.keys) } else { Vec::new() });
        self.moves.install(chunk.workflow, (chunk.round, chunk.chunk), (&chunk.from, &chunk.to), || {
            match chunk.from {
                Cursor::Rows(_) => {
                    let are_new = has_only_new_receipts(&rows, self.rows.table());
                    for (row, value) in rows.iter() {
                        if are_new && is_receipt(row) {
                            self.receipts.write(self.rows.table_mut(), Slot::new(row.to_vec(), None), value);
                        } else if is_receipt(row) {
                            let slot = self.receipts.find(self.rows.table(), row.to_vec());
                            self.receipts.write(self.rows.table_mut(), slot, value);
                        } else if is_history(row) {
                            self.histories.install::<K>(context, self.rows.table_mut(), row, value);
                        } else if row == HISTORY_RULES {
                            self.histories.receive_rules(value);
                        } else if is_terms(row)
                            && let Some(member) = Member::of_row::<K>(row)
                        {
                            let old = self.rows.table().get(row);
                            self.indexes.write(self.rows.table_mut(), member, old.as_deref(), value);
                        } else if row == INDEX_RULES {
                            self.indexes.receive_rules(value);
                        } else {
                            self.rows.put(row, value);
                        }
                    }
                    Ok(())
                }
                Cursor::Receipts(_) => self.incoming.install_receipts(&chunk),
                _ if chunk.is_block() => {
                    self.incoming.install_block(&rows, chunk.schema, &mut self.parking, self.rows.table_mut())
                }
                _ => self.incoming.install_keys(context, &chunk, &mut self.parking, self.rows.table_mut()),
            }
        })?;
        Ok(self.step_taken(context))
    }

    /// Whether the table has rows or parked keys outside the shard's range.
    pub(super) fn has_strays(&self) -> bool {
        let ownership = self.moves.ownership();
        self.rows.strays(ownership).next().is_some()
            || self.parking.strays::<K>(self.table(), ownership).next().is_some()
    }

    /// Deletes some strays. Returns whether there were any.
    fn delete_strays(&mut self) -> bool {
        let (doomed, _) = Doomed::take(self.rows.strays(self.moves.ownership()), SWEPT_PER_TICK);
        let (had_rows, table) = (self.rows.delete(&doomed) > 0, self.rows.table_mut());
        if let Some((own, last)) = self.moves.ownership().own_range().zip(doomed.last_key()) {
            // The strays are sorted, so none is left before this one.
            let ((first, end), (lower, upper)) = (Space::Rows.range(HashRange::ALL), Space::Rows.range(own));
            table.note_empty(&first, last.min(&lower[..]));
            table.note_empty(&upper, last.min(&end[..]));
        }
        doomed.history.iter().for_each(|(row, length)| self.histories.delete::<K>(table, row, *length));
        for (row, old) in &doomed.terms {
            match Member::of_row::<K>(row) {
                Some(member) => self.indexes.write(table, member, Some(&old[..]), None),
                None => table.write(row, None),
            }
        }
        doomed.receipts.into_iter().for_each(|slot| self.receipts.write(table, slot, None));
        self.parking.on(&mut self.cells, table).delete_strays(self.moves.ownership(), SWEPT_PER_TICK / 4) || had_rows
    }

    /// Returns the reply to a successful step.
    fn step_taken(&self, context: &Context<'_>) -> StepTaken {
        let round = self.moves.ownership().leaving().map_or(0, |(_, round)| round);
        let unswept = self.discarded.unswept() + u64::from(self.has_strays());
        StepTaken { log_time: context.log_time().as_millis(), last_version: self.last_version, round, unswept }
    }

    /// Queues removed cells for `Step::Sweep`. Their rows are strays now.
    fn discard(&mut self, removed: impl IntoIterator<Item = Cells<K>>) {
        removed.into_iter().for_each(|cells| self.discarded.add(cells));
        self.parking.expect_strays();
        if self.moves.ownership().own_range().is_none() {
            (self.rows, self.histories, self.indexes) = Default::default();
            self.receipts.clear();
        }
    }
}
