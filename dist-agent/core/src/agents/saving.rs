//! Reads agents for a backup.
//!
//! An *effect* is a message from an agent to a *target*, such as another agent. The sender still stores the effect for
//! a short while after the effect has run at its target. A restore must not run such an effect again.
//!
//! A backup can be read from a *checkpoint*, a copy of all shards at one moment. The checkpoint also shows which
//! effects each target had run by that moment. The backup saves the senders without those effects. The shards may still
//! have agents of deleted quotas (tenants), so the backup also asks which quotas existed at that moment.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_kv::request::ScanCursor;
use raft_kv::{KeyedValue as _, Keyspace, KvError, Once, PROGRAM, Remembered, VersionPage, VersionScan, fingerprint};
use rafted_value::decode;
use rafted_value::error::NotHappened;

use super::{Agents, Inner, unexpected_answer};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::quotas::client::Quotas;
use crate::quotas::state::QuotaMoment;
use crate::stored::effects::dead_letter::{DeadLetter, FORGOTTEN};
use crate::stored::effects::outbox::{EffectId, Outbox, PendingEffect};
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, AgentReply, MAX_SENT_BYTES};

/// Pairs of an agent's key and its encoded *cell* (everything that is stored for the agent). In a page, the cell is empty
/// if the agent is too large for one message. [`Saver::save_one`] then reads it.
type Cells = Vec<(String, Vec<u8>)>;

/// The id of a checkpoint, and its moment in the quota group. Without that moment, the present quotas count.
pub type SavedAt = (u64, Option<QuotaMoment>);

/// Reads agents for a backup, and keeps the cluster's record of backups.
#[derive(Clone, Copy)]
pub struct Saver<'a> {
    pub(super) keyspace: &'a Keyspace<AgentCell>,
    pub(super) quotas: &'a Quotas,
}

impl<'a> Saver<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        let Inner { keyspace, quotas, .. } = &*agents.inner;
        Self { keyspace, quotas }
    }

    /// Reads the next batch of agents, and returns it with the cursor for the next call. Pass `None` as `from` in the
    /// first call. Skips agents whose quota (tenant) was deleted. Returns `None` if the checkpoint is lost.
    pub async fn save_at(
        self,
        (checkpoint, moment): SavedAt,
        from: Option<ScanCursor>,
        timeout: Duration,
    ) -> Result<Option<(Cells, Option<ScanCursor>)>, AgentError> {
        let keyspace = self.keyspace;
        let Some(scan) = keyspace.scan_at(checkpoint, AgentQuery::Cell, from).timeout(timeout).await? else {
            return Ok(None);
        };
        let answers = scan.keys.into_iter().map(|(key, (answer, _))| (key, answer)).collect();
        let Some(cells) = self.of_existing_quotas(moment, answers, timeout).await? else { return Ok(None) };
        Ok(self.without_finished_effects(checkpoint, cells, timeout).await?.map(|cells| (cells, scan.next)))
    }

    /// Like [`Saver::save_at`], for one agent.
    pub async fn save_one(
        self,
        (checkpoint, moment): SavedAt,
        key: &str,
        timeout: Duration,
    ) -> Result<Option<Cells>, AgentError> {
        let Some(answer) = self.whole_cell(checkpoint, key, timeout).await? else {
            return Ok(None);
        };
        let Some(cells) = self.of_existing_quotas(moment, vec![(key.to_owned(), answer)], timeout).await? else {
            return Ok(None);
        };
        self.without_finished_effects(checkpoint, cells, timeout).await
    }

    /// Like [`Saver::save_at`], but lists all agents with their versions. Only the changed ones have an answer, which
    /// is their cell. An agent with waiting effects counts as changed, because its targets may have run them.
    pub async fn save_changed(
        self,
        (checkpoint, moment): SavedAt,
        mut scan: VersionScan,
        timeout: Duration,
    ) -> Result<Option<VersionPage>, AgentError> {
        let (keyspace, quotas) = (self.keyspace, self.quotas);
        let mut page = loop {
            let page = keyspace.versions_at(checkpoint, scan.clone(), AgentQuery::Cell, timeout).await?;
            let Some(page) = page else { return Ok(None) };
            let Some(accounts) = &page.skipped else { break page };
            let names = accounts.iter().map(|(quota, _)| quota.as_str()).collect();
            let Some(known) = quotas.incarnations_at(moment, names, timeout).await? else { return Ok(None) };
            if accounts.iter().all(|(quota, incarnation)| known.get(quota) == Some(incarnation)) {
                return Ok(Some(page));
            }
            // The agents of a deleted quota are gone before their shard has changed.
            scan.known_stamp = None;
        };
        let mut accounts = BTreeSet::new();
        accounts.extend(page.keys.iter().filter_map(|found| AgentCell::account(&found.key)));
        let Some(known) = quotas.incarnations_at(moment, accounts, timeout).await? else { return Ok(None) };
        page.keys.retain(|found| {
            AgentCell::account(&found.key).is_some_and(|quota| known.get(quota) == Some(&found.generation))
        });
        let mut cells = Cells::new();
        for (at, found) in page.keys.iter().enumerate() {
            let Some(answer) = &found.answer else { continue };
            let (key, answer) = (found.key.clone(), decode(answer).map_err(|_| unexpected_answer())?);
            if !matches!(answer, AgentAnswer::Failed(_)) {
                cells.push((key, saved_cell(answer)?.1));
                continue;
            }
            // A large agent ends its page, because several might not fit into an answer.
            let Some(whole) = self.whole_cell(checkpoint, &key, timeout).await? else { return Ok(None) };
            cells.push((key.clone(), saved_cell(whole)?.1));
            page.next = Some(key);
            page.keys.truncate(at + 1);
            break;
        }
        let Some(cells) = self.without_finished_effects(checkpoint, cells, timeout).await? else { return Ok(None) };
        let answers = page.keys.iter_mut().filter_map(|found| found.answer.as_mut());
        answers.zip(cells).for_each(|(answer, (_, cell))| *answer = cell);
        Ok(Some(page))
    }

    /// Asks for an agent's cell in a checkpoint, if necessary in parts. Returns `None` if the checkpoint is lost.
    pub(super) async fn whole_cell(
        self,
        checkpoint: u64,
        key: &str,
        timeout: Duration,
    ) -> Result<Option<AgentAnswer>, AgentError> {
        let ask = |query| self.keyspace.query_at(checkpoint, key, query, timeout);
        let (first, mut whole) = (ask(AgentQuery::Cell).await?, Vec::new());
        let Some(AgentAnswer::Failed(reason)) = &first else { return Ok(first) };
        // A leader that knows only forms 6 cannot decode the query.
        const _: rafted_value::Gate = rafted_value::Gate::new(7);
        loop {
            let (incarnation, part) = match ask(AgentQuery::CellPart { offset: whole.len() as u64 }).await {
                Ok(Some(AgentAnswer::Cell { incarnation, cell })) => (incarnation, cell),
                Ok(None) => return Ok(None),
                Ok(Some(_)) | Err(KvError::NotHappened(NotHappened::Malformed(_))) => break,
                Err(error) => return Err(error.into()),
            };
            whole.extend_from_slice(&part);
            if part.len() < MAX_SENT_BYTES {
                // After an election, the parts may come from programs that encode the agent differently.
                let stamp = whole.split_off(whole.len().saturating_sub(size_of::<u64>()));
                let is_whole = stamp == fingerprint(&whole).to_le_bytes();
                return Ok(is_whole.then_some(AgentAnswer::Cell { incarnation, cell: whole }));
            }
        }
        tracing::warn!(id = key, reason, "agent left out of a backup");
        Ok(first)
    }

    async fn without_finished_effects(
        self,
        checkpoint: u64,
        mut cells: Cells,
        timeout: Duration,
    ) -> Result<Option<Cells>, AgentError> {
        let keyspace = self.keyspace;
        let (mut senders, mut requests) = (Vec::new(), Vec::new());
        for (key, bytes) in &mut cells {
            let Ok(cell @ AgentCell { outbox: Some(_), .. }) = AgentCell::from_saved(bytes) else { continue };
            for outbox in cell.outbox.iter() {
                requests.extend(outbox.waiting.iter().filter_map(|effect| request_of(key, outbox, effect)));
            }
            senders.push((bytes, cell));
        }
        let Some(found) = keyspace.remembered_at(checkpoint, requests).timeout(timeout).await? else { return Ok(None) };
        let mut have_run = found.iter().map(has_run);
        for (bytes, mut cell) in senders {
            for outbox in cell.outbox.iter_mut() {
                for effect in std::mem::take(&mut outbox.waiting) {
                    let is_command = effect.kind.command().is_some();
                    match if is_command { have_run.next().flatten() } else { Some(false) } {
                        Some(true) => {}
                        Some(false) => outbox.waiting.push(effect),
                        None => outbox.dead.push(DeadLetter { kind: effect.kind, reason: FORGOTTEN.to_owned() }),
                    }
                }
            }
            *bytes = encoded(&cell)?;
        }
        Ok(Some(cells))
    }

    async fn of_existing_quotas(
        self,
        moment: Option<QuotaMoment>,
        answers: Vec<(String, AgentAnswer)>,
        timeout: Duration,
    ) -> Result<Option<Cells>, AgentError> {
        let quotas = answers.iter().filter_map(|(key, _)| AgentCell::account(key)).collect();
        let Some(incarnations) = self.quotas.incarnations_at(moment, quotas, timeout).await? else {
            return Ok(None);
        };
        let mut cells = Vec::new();
        for (key, answer) in answers {
            let Ok(id) = AgentId::from_stored(&key) else { continue };
            let (incarnation, cell) = saved_cell(answer)?;
            if incarnation.is_none_or(|incarnation| incarnations.get(id.quota()) == Some(&incarnation)) {
                cells.push((key, cell));
            }
        }
        Ok(Some(cells))
    }
}

/// Returns the incarnation of an agent's quota, and the cell for a backup. An agent that is too large has neither.
fn saved_cell(answer: AgentAnswer) -> Result<(Option<u64>, Vec<u8>), AgentError> {
    match answer {
        AgentAnswer::Cell { incarnation, cell } => {
            let not_held = AgentCell::from_saved(&cell).ok().and_then(|cell| cell.without_hold());
            Ok((Some(incarnation), not_held.as_ref().map_or(Ok(cell), encoded)?))
        }
        AgentAnswer::Failed(_) => Ok((None, Vec::new())),
        _ => Err(unexpected_answer()),
    }
}

fn encoded(cell: &AgentCell) -> Result<Vec<u8>, AgentError> {
    cell.to_saved().map_err(|error| AgentError::not_happened(error.to_string()))
}

/// Returns the target of an effect, and the idempotency key under which the target remembers the effect. Returns `None`
/// if the target is a sink (an external system).
fn request_of(sender: &str, outbox: &Outbox, effect: &PendingEffect) -> Option<(String, Once)> {
    let (_, command) = effect.kind.command()?;
    let (epoch, serial) = (outbox.epoch, effect.serial);
    let former =
        || Once { client: format!("{PROGRAM}{}", epoch.name(sender)), serial, fingerprint: fingerprint(command) };
    let once = EffectId { epoch, serial }
        .position()
        .map_or_else(former, |position| position.to_once(&effect.kind.sequence(sender)));
    Some((effect.kind.target(), once))
}

/// Whether the target has run the effect; `None` if the target no longer remembers. If the target's handler has failed
/// or refused, the effect has changed nothing, and does not count as run. The effect then stays in the backup. If it
/// fails again after a restore, the sender records the failure as a *dead letter*.
fn has_run(remembered: &Remembered) -> Option<bool> {
    match remembered {
        Remembered::No => Some(false),
        Remembered::Reply(reply) => decode(reply).ok().map(|reply| matches!(reply, AgentReply::Ran { .. })),
        Remembered::WithoutReply => Some(true),
    }
}
