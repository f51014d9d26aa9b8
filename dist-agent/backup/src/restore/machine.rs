//! A restore as a pure state machine. It gets blocks, answers and the time, and says what to do next.
//!
//! ```text
//!   Survey* --> Prepare --> Begin --> Write* --> Histories --> FindTargets --> Release* --> End --> Done
//!                                                                |    ^
//!                                                  AddTargets* <-'    '-- RemoveTargets*
//! ```
//!
//! A phase with a star reads the whole backup. A phase ends when all its requests are answered. A dry run skips
//! `Begin`, and ends after `Write`.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use dist_agent_api::Code;
use dist_agent_api::bodies::{BeginRestore, CheckTypes, EndRestore, Release, RestoreCounts, RestoreQuery};
use dist_agent_core::id::AgentId;

use super::histories::{Setting, differences};
use super::only::{Only, Part};
use super::record;
use super::report::{Effects, Ending, Report};
use super::survey::Survey;
use super::window::{Ended, Order, Window};
use super::writing::Writing;
use crate::Error;
use crate::format::Block;
use crate::nodes::{Reply, Request, Ticket, unexpected};

const PART_WARNING: &str = "warning: a restore recalls no effect, so restoring a part can create or destroy money. \
    Everything outside the part keeps what it has sent or received since the backup, and restored timers fire again. \
    Agents that were created since the backup stay, even if a restored counter gives out their keys again: to get \
    exactly the saved quota, first run `ctl quota delete`. --replace drops the current pending effects and dead \
    letters of the replaced agents. Check the transfers between the part and the rest.";

/// The flags of a restore.
#[derive(Debug, Clone, Default)]
pub struct Options {
    pub only: Only,
    pub replace: bool,
    /// Lets a whole restore add to a cluster that has data.
    pub keep_existing: bool,
    /// Starts no drill, and ends one that has begun earlier.
    pub go_live: bool,
    /// Writes nothing, and only asks what could be restored.
    pub dry_run: bool,
    pub ignore_types: bool,
    /// How long a failed request is retried.
    pub timeout: Duration,
}

pub(super) enum Step {
    /// Begin a pass over the backup. The word describes it.
    Read(&'static str),
    /// Call `take_block`, or `end_pass` after the last block.
    NextBlock,
    /// Begin an attempt after the pause.
    Send(Ticket, Request, Duration),
    /// Call `take_answer`.
    Wait,
    Note(String),
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Survey,
    Prepare,
    Begin,
    Write,
    Histories,
    FindTargets,
    AddTargets,
    RemoveTargets,
    Release,
    End,
    Done,
}

#[derive(Clone, Copy)]
enum Pass {
    Due(&'static str),
    /// Has the moment of the backup, once its block is read.
    Open(Option<u64>),
    Closed,
}

/// The reason for a request.
enum Purpose {
    Quota(String),
    Types,
    Begin(String),
    Block(Block),
    Histories,
    History(Setting),
    Target,
    Release,
    GoLive,
    End,
}

/// A restore that the cluster has recorded.
struct Record {
    name: String,
    blocks_clients: bool,
    /// Whether the cluster had data, and accepted the writes of clients.
    was_serving: bool,
}

pub(super) struct Restore {
    options: Options,
    phase: Phase,
    pass: Pass,
    window: Window<Purpose>,
    notes: VecDeque<String>,
    /// The reasons for delays that have been noted.
    delays: BTreeSet<String>,
    part: Part,
    survey: Survey,
    /// `None` until the phase `Begin` has ended, and in a dry run.
    record: Option<Record>,
    writing: Writing,
    /// Whether nothing suggests so far that a saved command has run in this cluster.
    sends_commands: bool,
    report: Report,
}

impl Restore {
    pub(super) fn new(options: Options) -> Self {
        Self {
            phase: Phase::Survey,
            pass: Pass::Due("verified"),
            window: Window::new(options.timeout),
            notes: VecDeque::new(),
            delays: BTreeSet::new(),
            part: Part::new(&options.only),
            survey: Survey::default(),
            record: None,
            writing: Writing::default(),
            sends_commands: false,
            report: Report::default(),
            options,
        }
    }

    pub(super) fn next_step(&mut self) -> Result<Step, Error> {
        loop {
            while let Some(ended) = self.window.pop() {
                self.handle(ended)?;
            }
            self.ask_for_targets();
            if let Some(note) = self.notes.pop_front() {
                return Ok(Step::Note(note));
            }
            if let Some((ticket, request, pause)) = self.window.next_attempt() {
                return Ok(Step::Send(ticket, request, pause));
            }
            match self.pass {
                Pass::Due(word) => {
                    self.pass = Pass::Open(None);
                    return Ok(Step::Read(word));
                }
                Pass::Open(_) if self.window.has_room() => return Ok(Step::NextBlock),
                _ if !self.window.is_empty() => return Ok(Step::Wait),
                _ if self.phase == Phase::Done => return Ok(Step::Done),
                _ => self.phase = self.begin_next_phase()?,
            }
        }
    }

    /// Takes a block and its encoding.
    pub(super) fn take_block(&mut self, mut block: Block, bytes: &[u8]) -> Result<(), &'static str> {
        if let Block::Moment { time } = block {
            self.pass = Pass::Open(Some(time));
        }
        if self.phase == Phase::Survey {
            self.survey.take_types(&mut block);
            self.part.add(&block);
        } else if !matches!(self.pass, Pass::Open(moment) if moment == self.survey.moment) {
            return Err("another backup has replaced it during the restore");
        }
        let Some(mut block) = self.part.select(block) else { return Ok(()) };
        match (self.phase, &block) {
            (Phase::Survey, _) => self.survey.add(&mut block),
            (Phase::Write, _) => {
                if let Block::Agents { agents, .. } = &block {
                    self.survey.targets.remove(agents);
                }
                // The nodes ignore these fields, and the types may be large.
                drop((block.take_histories(), block.take_types()));
                let is_unchanged = self.part.is_whole() && !matches!(block, Block::Keyspace { .. } | Block::Quotas(_));
                let (request, order) = self.writing.request(&block, is_unchanged.then_some(bytes));
                self.window.push(Purpose::Block(block), request, order);
            }
            (Phase::AddTargets, Block::Agents { agents, .. }) => self.survey.targets.add(agents),
            (Phase::RemoveTargets, Block::Agents { agents, .. }) => self.survey.targets.remove(agents),
            (Phase::Release, Block::Agents { agents, .. }) => {
                self.writing.held.full_batches(agents).into_iter().for_each(|batch| self.release(batch));
            }
            _ => {}
        }
        Ok(())
    }

    /// Takes the end of the backup, and its size.
    pub(super) fn end_pass(&mut self, bytes: u64) {
        (self.pass, self.survey.bytes) = (Pass::Closed, bytes);
        if self.phase == Phase::Release {
            let batch = self.writing.held.last_batch();
            self.release(batch);
        }
    }

    pub(super) fn take_answer(&mut self, ticket: Ticket, result: Result<Reply, Error>, now: Duration) {
        if let Ok(Reply::Restored(RestoreCounts { delay: Some(reason), .. })) = &result
            && self.delays.insert(reason.clone())
        {
            self.notes.push_back(reason.clone());
        }
        self.notes.extend(self.window.answer(ticket, result, now));
    }

    /// Returns the report, or explains the error that has stopped the restore.
    pub(super) fn finish(self, result: Result<(), Error>) -> Result<Report, Error> {
        match result {
            Ok(()) => Ok(Report { moment: self.survey.moment, ..self.report }),
            Err(error) if self.record.is_some() => Err(Error::Unfinished(Box::new(error))),
            Err(error) => Err(error),
        }
    }

    fn begin_next_phase(&mut self) -> Result<Phase, Error> {
        Ok(match self.phase {
            Phase::Survey => self.prepare()?,
            Phase::Prepare if self.options.dry_run => self.write(),
            Phase::Prepare => {
                let Options { only, replace, keep_existing, go_live, .. } = &self.options;
                let name = record::name(only, self.survey.moment, self.survey.bytes);
                let begin = BeginRestore {
                    name: name.clone(),
                    partial: !self.part.is_whole(),
                    block_clients: false,
                    accept_data: *replace || *keep_existing,
                    cluster: self.survey.cluster(),
                    no_drill: *go_live,
                };
                self.ask(Purpose::Begin(name), Request::BeginRestore(begin));
                Phase::Begin
            }
            Phase::Begin => self.write(),
            Phase::Write if self.options.dry_run => Phase::Done,
            Phase::Write => {
                if !self.survey.histories.is_empty() {
                    self.ask(Purpose::Histories, Request::HistorySettings);
                }
                Phase::Histories
            }
            // Clients and effects would create the failed agents with empty states. But a cluster that has served
            // without these agents must not stay down for them.
            Phase::Histories if self.report.failed.count > 0 && self.keeps_block() => {
                self.report.ending = Ending::Incomplete;
                Phase::Done
            }
            Phase::Histories if self.writing.held.is_empty() => self.end(),
            Phase::Histories => {
                let is_complete = self.part.is_whole() && self.report.failed.count == 0;
                self.sends_commands = self.survey.moment.is_some() && is_complete && !self.writing.has_changed;
                Phase::FindTargets
            }
            Phase::FindTargets => match self.survey.targets.next_batch().filter(|_| self.sends_commands) {
                Some(batch) => {
                    self.survey.targets = batch;
                    self.read("read", Phase::AddTargets)
                }
                None => self.read("released", Phase::Release),
            },
            Phase::AddTargets => self.read("read", Phase::RemoveTargets),
            Phase::RemoveTargets => Phase::FindTargets,
            Phase::Release => self.end(),
            Phase::End | Phase::Done => Phase::Done,
        })
    }

    fn prepare(&mut self) -> Result<Phase, Error> {
        if !self.part.is_whole() {
            self.part.check()?;
            for quota in self.part.quotas_above() {
                self.ask(Purpose::Quota(quota.clone()), Request::HasQuota(quota));
            }
            self.notes.push_back(PART_WARNING.to_owned());
        }
        if let Some((saved, modules)) = self.survey.types().filter(|_| !self.options.ignore_types) {
            let check = CheckTypes { modules, rust: saved.rust.clone(), app: saved.app.clone() };
            self.ask(Purpose::Types, Request::CheckTypes(check));
        }
        Ok(Phase::Prepare)
    }

    fn write(&mut self) -> Phase {
        // Effects would create the missing agents with empty states, even during a block. So a recorded restore holds
        // the agents of any backup.
        let hold = self.record.is_some() || self.survey.moment.is_some();
        let Options { replace, dry_run: check, .. } = self.options;
        self.writing.query = RestoreQuery { replace, check, hold, moment: self.survey.moment };
        match (self.options.dry_run, self.part.is_whole()) {
            (true, _) => self.read("checked", Phase::Write),
            (false, true) => self.read("restored", Phase::Write),
            (false, false) => self.read("searched", Phase::Write),
        }
    }

    fn ask_for_targets(&mut self) {
        while self.phase == Phase::FindTargets
            && self.sends_commands
            && self.window.has_room()
            && let Some(name) = self.survey.targets.names.pop_first()
        {
            if let Ok(id) = AgentId::from_stored(&name) {
                self.ask(Purpose::Target, Request::HasAgent(id));
            }
        }
    }

    fn release(&mut self, agents: Vec<String>) {
        let order = Order { bytes: agents.iter().map(String::len).sum(), ..Order::default() };
        let request =
            Request::Release(Release { agents, send_effects: self.sends_commands, restore_id: self.report.id });
        self.window.push(Purpose::Release, request, order);
    }

    fn end(&mut self) -> Phase {
        self.report.effects = self.effects();
        if let Some(name) = self.record.as_ref().map(|record| record.name.clone()) {
            // An ended restore cannot be repeated, so it ends last.
            if self.options.go_live && self.report.is_drill {
                self.ask(Purpose::GoLive, Request::GoLive);
            }
            let order = Order { follows_all: true, ..Order::default() };
            self.window.push(Purpose::End, Request::EndRestore(EndRestore { name: Some(name) }), order);
        }
        Phase::End
    }

    fn effects(&self) -> Effects {
        let (held, has_moment) = (&self.writing.held, self.survey.moment.is_some());
        let are_commands_sent = (has_moment && held.commands > 0).then_some(self.sends_commands);
        let reason = match are_commands_sent {
            _ if !has_moment && self.survey.has_senders => Some("the backup does not belong to one moment"),
            Some(false) if !self.part.is_whole() => Some("only a part of the backup is restored"),
            Some(false) if self.report.failed.count > 0 => Some("not everything is restored"),
            Some(false) if self.options.replace => {
                Some("the cluster had agents that differ from the backup, or a block was sent twice")
            }
            Some(false) => Some("the cluster had agents that differ from the backup"),
            _ => None,
        };
        Effects {
            are_commands_sent,
            reason,
            letters: held.deliveries + if self.sends_commands { 0 } else { held.commands },
            may_have_more_letters: held.has_other_effects,
        }
    }

    fn handle(&mut self, Ended { purpose, result, was_repeated }: Ended<Purpose>) -> Result<(), Error> {
        let code = result.as_ref().err().and_then(Error::code);
        match (purpose, result) {
            (Purpose::Block(block), result) => self.writing.add(&block, (result, was_repeated), &mut self.report)?,
            (Purpose::Quota(quota), Ok(Reply::Exists(false))) => self.part.add_missing_quota(quota),
            (Purpose::Types, Ok(Reply::Texts(conflicts))) if !conflicts.is_empty() => {
                return Err(Error::OtherTypes(conflicts.join("\n")));
            }
            (Purpose::Types, _) if code == Some(Code::TooLarge) => {
                let text = "the backup's types are too large to compare: check them with `ctl restore --check`, and \
                            then restore with --ignore-types";
                return Err(Error::Input(text.to_owned()));
            }
            (Purpose::Begin(name), Ok(Reply::State(state))) => {
                self.record =
                    Some(Record { name, blocks_clients: state.clients_blocked, was_serving: state.was_serving });
                (self.report.is_drill, self.report.id) = (state.drill, state.id);
            }
            (Purpose::GoLive, Ok(Reply::State(state))) => self.report.is_drill = state.drill,
            (Purpose::Histories, Ok(Reply::Histories(current))) => {
                let settings = differences(&self.survey.histories, &current, self.options.replace);
                settings.into_iter().for_each(|setting| self.set_history(setting));
            }
            (Purpose::History(setting), Ok(_)) => self.report.histories.push(setting.line()),
            (Purpose::History(setting), _) if code == Some(Code::UnknownModule) => {
                self.set_history(Setting { obstacle: Some("the nodes have no such module"), ..setting });
            }
            (Purpose::Target, Ok(Reply::Exists(exists))) => self.sends_commands &= !exists,
            (Purpose::End, Ok(Reply::State(state))) => {
                self.report.is_drill = state.drill;
                if state.clients_blocked {
                    self.report.ending = Ending::StillBlocked;
                } else if self.record.as_ref().is_some_and(|record| record.blocks_clients) {
                    self.report.ending = Ending::Unblocked;
                }
            }
            (Purpose::End, Err(error)) => self.report.ending = Ending::Unknown(Error::NotEnded(Box::new(error))),
            (Purpose::Quota(_) | Purpose::Types | Purpose::Release, Ok(_)) => {}
            (_, Ok(_)) => return Err(unexpected()),
            (_, Err(error)) => return Err(error),
        }
        Ok(())
    }

    fn set_history(&mut self, setting: Setting) {
        if setting.obstacle.is_some() {
            return self.report.histories.push(setting.line());
        }
        let request = Request::KeepHistory { module: setting.module.clone(), keep: setting.keep };
        self.window.push(Purpose::History(setting), request, Order { follows_all: true, ..Order::default() });
    }

    fn keeps_block(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.blocks_clients && !record.was_serving)
    }

    fn read(&mut self, word: &'static str, phase: Phase) -> Phase {
        self.pass = Pass::Due(word);
        phase
    }

    fn ask(&mut self, purpose: Purpose, request: Request) {
        self.window.push(purpose, request, Order::default());
    }
}

#[cfg(test)]
mod tests;
