//! Chooses and takes the steps of one pair, and compares each result with the model.

use std::collections::BTreeSet;
use std::ops::Range;

use dist_agent::IdempotencyKey;
use dist_agent::agents::Histories;
use dist_agent::agents::history::Change;
use dist_agent::stored::history::{Cause, Rewound};
use dist_agent::{AgentError, AgentId, Agents, LogTime};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use testkit::Random;
use testkit::faults::Nodes as _;

use super::Deliveries;
use super::backups::Backup;
use super::listening::Messages;
use super::model::{Command, Kind, Model, Saved};
use super::requests::{Outcome, Requests, TIMEOUT, handle};
use super::searching::{Entry, Section, entries};
use super::subject::{
    ANSWER, ARRIVAL, Action, BEAT, IDS_PER_COMMAND, NOT_FOUND, NUMBERS_PER_AGENT, REFUSAL, Reply, Subject, YEARLY,
    is_refused,
};
use crate::cluster::{Cluster, PATIENT};
use crate::plan::Feature;
use crate::points::Repository;

/// An agent remembers this many numbered idempotency keys of a client.
const WINDOW: u64 = 64;
/// A client as the libraries name it. It may still retry this many earlier numbers.
const GENERATED: &str = "_auto7_web";
const OPEN: u64 = 3;
/// A client whose keys are numbered only before forms 7.
const UNNUMBERED: &str = "web";
/// A query may read 10,000 items of a list.
const MAX_ITEMS: u64 = 9_000;

#[derive(Debug, Clone, Copy)]
enum Step {
    Note,
    Rows,
    Timer,
    Effect,
    Fail,
    Repeat,
    CheckHistory,
    Rewind,
    End,
    Erase,
    Forget,
    Save,
    Restore,
    AbandonRestore,
}

/// Each step with the feature that it needs, and its highest weight.
const STEPS: [(Step, Option<Feature>, usize); 14] = [
    (Step::Note, None, 6),
    (Step::Rows, Some(Feature::Rows), 20),
    (Step::Timer, Some(Feature::Timers), 5),
    (Step::Effect, Some(Feature::Effects), 8),
    (Step::Fail, None, 3),
    (Step::Repeat, Some(Feature::Repeats), 6),
    (Step::CheckHistory, Some(Feature::Rewind), 1),
    (Step::Rewind, Some(Feature::Rewind), 3),
    (Step::End, Some(Feature::End), 1),
    (Step::Erase, Some(Feature::Erase), 2),
    (Step::Save, Some(Feature::Restore), 2),
    (Step::Restore, Some(Feature::Restore), 3),
    (Step::AbandonRestore, Some(Feature::Restore), 1),
    (Step::Forget, Some(Feature::Forget), 4),
];

struct Agent<'a> {
    id: AgentId,
    model: Model,
    messages: &'a Messages,
    /// Each erasure begins a new secret. The current one is at the end of this range.
    secrets: Range<u64>,
    erased_secrets: BTreeSet<u64>,
    sent: Vec<Sent>,
    /// The highest serial number of an idempotency key.
    serial: u64,
}

/// A command that has run, or was refused.
struct Sent {
    command: Command,
    key: IdempotencyKey,
    outcome: Outcome,
    /// Whether the newest backup has the command's key.
    is_saved: bool,
}

fn numbered_key(number: u64) -> IdempotencyKey {
    let (client, serial) = match number % 6 {
        0 => ("_web", number),
        3 => (UNNUMBERED, number),
        _ => (GENERATED, 100 * number + OPEN),
    };
    IdempotencyKey::new(client, serial).unwrap()
}

/// The content that a backup must have of an agent, and the secrets that it may have.
type InBackup = (Saved, Range<u64>);

struct Driver<'a> {
    requests: Requests<'a>,
    agents: [Agent<'a>; 2],
    section: Section,
    next_id: u64,
    deliveries: &'a Deliveries,
    awaited_deliveries: BTreeSet<u64>,
    repository: Repository,
    backup: Option<(Backup, [InBackup; 2])>,
    /// A restore turns pending deliveries into dead letters.
    may_have_dead_letters: bool,
    /// Whether a run of [`BEAT`] may be among those letters. If it was sent again, it would wait for ever.
    may_have_dead_beat: bool,
}

/// Drives a pair until the faults end. Returns its erased secrets.
pub async fn drive(cluster: &Cluster<'_>, deliveries: &Deliveries, pair: usize, mut random: Random) -> Vec<u64> {
    let messages = [Messages::default(), Messages::default()];
    let agents = [0, 1].map(|at| {
        let number = (2 * pair + at) as u64;
        let id = AgentId::of("default", "subject", &format!("s{number}-{}", random.below(1_000))).unwrap();
        let (secrets, erased_secrets) = (number * NUMBERS_PER_AGENT..number * NUMBERS_PER_AGENT, BTreeSet::new());
        Agent {
            id,
            model: Model::default(),
            messages: &messages[at],
            secrets,
            erased_secrets,
            sent: Vec::new(),
            serial: 0,
        }
    });
    let (ids, has_listeners) = (agents.each_ref().map(|agent| agent.id.clone()), cluster.plan.has(Feature::Listeners));
    let listeners = join_all([0, 1].map(|at| messages[at].listen(cluster, &ids[at], Random(random.number()))));
    let mut driver = Driver {
        requests: Requests { cluster, random },
        agents,
        section: Section::of::<Subject>(pair as u64, |agents| read_labels(agents).boxed(), None),
        next_id: pair as u64 * NUMBERS_PER_AGENT,
        deliveries,
        awaited_deliveries: BTreeSet::new(),
        repository: Repository::default(),
        backup: None,
        may_have_dead_letters: false,
        may_have_dead_beat: false,
    };
    let steps = async {
        driver.take_steps().await;
        let are_received = async || !has_listeners || messages.iter().all(Messages::are_received);
        PATIENT.until("the listeners get all messages", are_received).await;
    };
    tokio::select! {
        () = steps => {}
        _ = listeners, if has_listeners => unreachable!("listeners never end"),
    }
    driver.agents.into_iter().flat_map(|agent| agent.erased_secrets).collect()
}

async fn read_labels(agents: Agents) -> Result<Vec<Entry>, AgentError> {
    let mut pages = agents.all::<Subject>("default").labels()?;
    let mut all = Vec::new();
    while let Some(page) = pages.next_page().await? {
        for row in page.rows {
            all.extend(entries(&row.id, row.answer?));
        }
    }
    Ok(all)
}

impl Driver<'_> {
    async fn take_steps(&mut self) {
        let (cluster, plan) = (self.requests.cluster, self.requests.cluster.plan);
        let allowed = STEPS.iter().filter(|(_, feature, _)| feature.is_none_or(|feature| plan.has(feature)));
        let steps = Vec::from_iter(allowed.flat_map(|(step, _, weight)| vec![*step; 1 + self.below(*weight) as usize]));
        while cluster.continues(&mut self.requests.random, plan.max_pause_ms).await {
            let (step, at) = (*self.requests.random.pick(&steps).unwrap(), self.below(2) as usize);
            self.take(step, at).await;
            if matches!(step, Step::End | Step::Erase) && plan.has(Feature::Effects) && self.next_id.is_multiple_of(2) {
                self.call_missing(at).await;
            }
            if self.requests.random.percent(40) {
                self.read(at).await;
            }
            // Omit some searches, so that the next step may meet an agent that is still unindexed.
            let replaces_state = matches!(step, Step::Rewind | Step::End | Step::Erase | Step::Restore);
            if self.requests.random.percent(if replaces_state { 70 } else { 3 }) {
                self.search().await;
            }
        }
        self.act(0, Action::Note { bytes: 0 }).await;
        self.settle().await;
        self.search().await;
        if plan.has(Feature::Rewind) {
            self.check_history(0).await;
            self.check_history(1).await;
        }
    }

    async fn take(&mut self, step: Step, at: usize) {
        let scale = self.requests.cluster.plan.scale;
        let (bytes, is_first_kind) = (self.below(scale.max_row_bytes), self.requests.random.percent(60));
        let action = match step {
            Step::Note => Action::Note { bytes },
            Step::Rows => self.row_action(at, bytes),
            Step::Timer if is_first_kind => Action::Remind { after_ms: self.below(1_500) },
            Step::Timer => Action::Toggle { name: [YEARLY, "later", "still later"][self.below(3) as usize].into() },
            Step::Effect if is_first_kind => {
                let Agent { id, model, .. } = &self.agents[1 - at];
                Action::Call { to: id.key().into(), if_exists: bytes % 2 == 0 && model.state().is_some() }
            }
            Step::Effect if bytes % 2 == 0 && self.requests.cluster.plan.has(Feature::Timers) => Action::Declare,
            Step::Effect => Action::Deliver,
            Step::Fail => Action::Fail,
            Step::Repeat => return self.repeat(at).await,
            Step::CheckHistory => return drop(self.check_history(at).await),
            Step::Rewind => return self.rewind(at).await,
            Step::End => return self.end(at, is_first_kind).await,
            Step::Erase => return self.erase(at, is_first_kind || self.may_have_dead_letters).await,
            Step::Forget => return self.forget(at, is_first_kind).await,
            Step::Save => return self.save().await,
            Step::Restore => return self.restore().await,
            Step::AbandonRestore => return self.abandon_restore().await,
        };
        self.act(at, action).await;
    }

    fn row_action(&mut self, at: usize, bytes: u64) -> Action {
        let (model, max_rows) = (&self.agents[at].model, self.requests.cluster.plan.scale.max_rows);
        let (items, next_number) = model.state().map_or((0, 0), |state| (state.items.len(), state.next_number));
        let may_grow = (items + (1 + model.unread.len()) * max_rows) as u64 <= MAX_ITEMS;
        match self.below(20) {
            0..9 if may_grow => Action::Push { count: 1 + self.below(max_rows), bytes },
            0..10 => Action::KeepLast { count: self.below(items) },
            10..12 => Action::Remove { number: next_number.saturating_sub(self.below(items + 1)) },
            12 => Action::Clear,
            13..18 => Action::Put { key: self.below(8), bytes },
            _ => Action::Delete { key: self.below(8) },
        }
    }

    async fn act(&mut self, at: usize, action: Action) {
        self.next_id += IDS_PER_COMMAND;
        let (id, is_numbered, agent) = (self.next_id, self.requests.random.percent(60), &mut self.agents[at]);
        agent.serial += u64::from(is_numbered);
        let key = if is_numbered { numbered_key(agent.serial) } else { format!("order/{id}").parse().unwrap() };
        if action != Action::Fail {
            agent.messages.expect(id);
        }
        if matches!(action, Action::End | Action::Erase | Action::Forget | Action::Leave { .. }) {
            agent.messages.end_era();
        }
        let command = Command { id, secret: agent.secrets.end, action };
        let outcome = self.requests.send(&agent.id, &command, &key).await;
        self.note(at, format!("{command:?} with {key}: {outcome:?}"));
        match (&command.action, &outcome) {
            (Action::Fail, Outcome::Refused) => {}
            (Action::End | Action::Leave { erases: false, .. }, Outcome::Replied(_)) => self.agents[at].model.end(),
            (Action::Erase | Action::Leave { erases: true, .. }, Outcome::Replied(_) | Outcome::Forgotten) => {}
            (Action::Erase | Action::Leave { erases: true, .. }, Outcome::TooOld)
                if self.requests.cluster.plan.has(Feature::Upgrade) => {}
            (Action::Forget, Outcome::Forgotten) => {
                let reply = self.agents[at].model.state().cloned().unwrap_or_default().act(&command);
                self.await_results(at, &command, reply);
            }
            (_, Outcome::Replied(reply)) => self.await_results(at, &command, reply.clone()),
            _ => panic!("{command:?} must not end with {outcome:?}"),
        }
        self.agents[at].sent.push(Sent { command, key, outcome, is_saved: false });
    }

    fn await_results(&mut self, at: usize, command: &Command, reply: Reply) {
        let (id, [own, other]) = (command.id, self.agents.get_disjoint_mut([at, 1 - at]).unwrap());
        own.model.unread.push_back((command.clone(), reply));
        match command.action {
            Action::Remind { .. } | Action::DeliverLater { .. } => own.model.awaited.extend([id + ARRIVAL]),
            Action::Call { if_exists: true, .. } if other.model.state().is_none() => {
                own.model.awaited.extend([id + NOT_FOUND])
            }
            Action::Call { .. } if is_refused(id) => {
                self.requests.cluster.reach("a refusal with a reason");
                own.model.awaited.insert(id + REFUSAL);
            }
            Action::Call { .. } => {
                other.model.awaited.insert(id + ARRIVAL);
                own.model.awaited.insert(id + ANSWER);
            }
            Action::Deliver => self.awaited_deliveries.extend([id]),
            _ => {}
        }
    }

    /// Calls an agent that has just ended. That must not bring it back.
    async fn call_missing(&mut self, at: usize) {
        self.act(1 - at, Action::Call { to: self.agents[at].id.key().into(), if_exists: true }).await;
        self.await_arrivals().await;
        self.requests.cluster.reach("a call of a missing agent");
    }

    /// Sends an old command again. Whatever has happened since, it must not run again.
    async fn repeat(&mut self, at: usize) {
        let age = if self.requests.random.percent(70) { self.below(6) } else { self.below(200) } as usize;
        let agent = &self.agents[at];
        let Some(Sent { command, key, outcome, .. }) = agent.sent.iter().rev().take(age + 1).next_back() else {
            return;
        };
        let repeated = self.requests.send(&agent.id, command, key).await;
        self.note(at, format!("repeats {key}: {repeated:?}"));
        // Forms 6 number all clients, and their erasures lose refusals and windows.
        let (cluster, is_erased) = (self.requests.cluster, command.secret < agent.secrets.end);
        let (may_be_old, was_refused) = (cluster.plan.has(Feature::Upgrade), *outcome == Outcome::Refused);
        let has_left_window = match key.client() {
            UNNUMBERED if !may_be_old => false,
            GENERATED => key.serial() / 100 + OPEN < agent.serial,
            _ => key.serial() > 0 && key.serial() + WINDOW <= agent.serial,
        };
        let is_right = match repeated {
            Outcome::TooOld => has_left_window || (is_erased && may_be_old),
            Outcome::Forgotten => is_erased && (!was_refused || may_be_old),
            Outcome::RefusedBefore => is_erased && was_refused,
            _ => repeated == *outcome && !agent.erased_secrets.contains(&command.secret),
        };
        assert!(is_right, "{command:?} with the key {key} has run twice, or its reply is wrong: {repeated:?}");
        if repeated == Outcome::RefusedBefore {
            cluster.reach(if may_be_old { "an erased refusal after an upgrade" } else { "an erased refusal" });
        }
        self.read(at).await;
    }

    async fn read(&mut self, at: usize) {
        let Agent { id, model, .. } = &mut self.agents[at];
        let found = self.requests.read(id).await;
        model.observe(found.as_ref()).unwrap_or_else(|difference| panic!("{id} is wrong: {difference}"));
    }

    /// Checks the pair's entries in the index, unless a timer or a call may still change them.
    async fn search(&mut self) {
        let (ids, is_at_rest) = (self.ids(), self.agents.iter().all(|agent| agent.model.awaited.is_empty()));
        if is_at_rest && self.requests.cluster.plan.has(Feature::Searches) {
            self.section.check_at_rest(&mut self.requests, &ids).await;
        }
    }

    /// Waits until nothing is under way. This cancels [`BEAT`], which must also remove its waiting run.
    async fn settle(&mut self) {
        self.await_arrivals().await;
        for at in [0, 1] {
            if self.agents[at].model.state().is_some_and(|state| state.has_beat()) {
                self.act(at, Action::Toggle { name: BEAT.to_owned() }).await;
                self.await_arrivals().await;
            }
        }
    }

    /// Waits until all timers, calls and deliveries have arrived, except for exactly one run of each [`BEAT`].
    async fn await_arrivals(&mut self) {
        let check = async || {
            self.awaited_deliveries.retain(|id| !self.deliveries.0.lock().contains_key(id));
            let mut waiting = self.awaited_deliveries.len();
            for at in [0, 1] {
                self.read(at).await;
                waiting += self.agents[at].model.awaited.len();
            }
            for agent in &self.agents {
                let (effects, letters) = self.requests.outbox(&agent.id).await;
                assert!(letters == 0 || self.may_have_dead_letters, "{} has {letters} dead letters", agent.id);
                waiting += effects.abs_diff(agent.model.state().is_some_and(|state| state.has_beat()).into());
            }
            let awaited = self.agents.each_ref().map(|agent| (agent.id.key(), &agent.model.awaited));
            if waiting == 0 { Ok(()) } else { Err(format!("{waiting}: {awaited:?} {:?}", self.awaited_deliveries)) }
        };
        PATIENT.until("all timers and effects arrive", check).await;
    }

    /// Returns the history. Its changes correspond to those of the model, one by one.
    async fn check_history(&mut self, at: usize) -> Vec<Change> {
        self.settle().await;
        let Agent { id, model, .. } = &mut self.agents[at];
        let changes = self.requests.history(id).await;
        let stamps = |change: &Change| change.states::<Subject>().map(|state| state.map(|state| state.stamp));
        let is_linked = |pair: &[Change]| stamps(&pair[0])[1] == stamps(&pair[1])[0];
        assert!(changes.windows(2).all(is_linked), "the history of {id} has a gap: {changes:?}");
        let kind = |cause| match cause {
            Cause::Timer => Kind::Timer,
            Cause::Restore => Kind::Restore,
            _ => Kind::Other,
        };
        let found = Vec::from_iter(changes.iter().map(|change| (kind(change.cause), stamps(change)[1])));
        model.observe_history(&found).unwrap_or_else(|difference| panic!("the history of {id} is wrong: {difference}"));
        changes
    }

    async fn rewind(&mut self, at: usize) {
        let changes = self.check_history(at).await;
        let Some(newest) = changes.last().map(|change| change.id) else { return };
        let undone = 1 + if self.requests.random.percent(50) { self.below(5) } else { self.below(changes.len()) };
        let first_undone = changes[changes.len().saturating_sub(undone as usize)].time;
        let to = LogTime::from_millis(first_undone.as_millis() - 1);
        let kept = changes.partition_point(|change| change.time <= to);
        if kept == 0 && changes[0].cause == Cause::Forget {
            return self.fail_to_rewind(at, to, newest).await;
        }
        let refires = changes[kept..].iter().all(|change| change.effects.is_empty());
        self.note(at, format!("is rewound to {kept} of {} changes; refires: {refires}", changes.len()));
        let Agent { id, model, messages, .. } = &mut self.agents[at];
        messages.end_era();
        let request = |agents: Agents| {
            let id = id.clone();
            async move {
                match Histories::new(&agents).rewind(&id, to, newest, true, TIMEOUT).await? {
                    Rewound::Running => Err(AgentError::not_happened("the rewind is still running".into())),
                    outcome => Ok(outcome),
                }
            }
        };
        assert_eq!(self.requests.operate("a rewind", request).await, Rewound::Done);
        model.rewind(kept, refires);
        if model.state().is_some_and(|state| state.has_cron_timer()) {
            self.requests.cluster.reach("a cron timer that is put back");
        }
        self.read(at).await;
    }

    /// Tries to rewind an agent to a time that it has forgotten.
    async fn fail_to_rewind(&mut self, at: usize, to: LogTime, newest: u64) {
        let request = |agents: Agents| {
            let id = self.agents[at].id.clone();
            async move {
                match Histories::new(&agents).rewind(&id, to, newest, true, TIMEOUT).await {
                    Err(error @ AgentError::Malformed { .. }) => Ok(error.to_string()),
                    result => result.map(|outcome| format!("{outcome:?}")),
                }
            }
        };
        let result = self.requests.operate("a rewind", request).await;
        assert!(result.contains("outside the history"), "a rewind to a forgotten time has ended with {result}");
        self.requests.cluster.reach("a rewind to a forgotten time");
    }

    async fn forget(&mut self, at: usize, is_by_code: bool) {
        self.settle().await;
        if is_by_code {
            self.act(at, Action::Forget).await;
        } else {
            self.note(at, "forgets".into());
            self.agents[at].messages.end_era();
            let request = |agents: Agents| {
                let id = self.agents[at].id.clone();
                async move { agents.forget(&id, TIMEOUT).await }
            };
            self.requests.operate("forgetting", request).await;
        }
        self.read(at).await;
        let agent = &mut self.agents[at];
        agent.model.forget();
        agent.secrets.end += 1;
        // A dead letter of `BEAT` has the note.
        if is_by_code && !self.may_have_dead_beat {
            agent.erased_secrets = agent.secrets.clone().collect();
            self.requests.cluster.reach("a forgotten secret");
        }
        if self.requests.cluster.plan.has(Feature::Rewind) && self.requests.random.percent(30) {
            self.rewind(at).await;
        }
    }

    async fn end(&mut self, at: usize, is_by_request: bool) {
        self.settle().await;
        if !is_by_request {
            return self.leave(at, false).await;
        }
        self.note(at, "is deleted".into());
        self.next_id += IDS_PER_COMMAND;
        let (agent, key): (_, IdempotencyKey) =
            (&mut self.agents[at], format!("end/{}", self.next_id).parse().unwrap());
        agent.messages.end_era();
        let exists = agent.model.state().is_some();
        let request = |agents| {
            let request = handle(&agents, &agent.id).end().run_once(key.clone());
            let request = if self.may_have_dead_letters { request.force() } else { request };
            async move {
                match request.await {
                    Err(AgentError::AgentNotFound { .. }) if !exists => Ok(()),
                    result => result,
                }
            }
        };
        self.requests.retried("a deletion", request).await;
        if exists {
            agent.model.end();
        }
    }

    /// Lets an agent end or erase itself, if possible during a call. Its callback must not bring it back.
    async fn leave(&mut self, at: usize, erases: bool) {
        let may_call = self.requests.cluster.plan.has(Feature::Effects) && !self.may_have_dead_letters;
        if !may_call || !self.has_newest_forms().await {
            return self.act(at, if erases { Action::Erase } else { Action::End }).await;
        }
        self.act(at, Action::Leave { to: self.agents[1 - at].id.key().into(), erases }).await;
        let (ids, is_refused) = (self.ids(), is_refused(self.next_id));
        self.agents[1 - at].model.awaited.extend((!is_refused).then_some(self.next_id + ARRIVAL));
        let expected = [(0, usize::from(is_refused)), (0, usize::from(!is_refused && !erases))];
        let check = async || {
            let found = [self.requests.outbox(&ids[at]).await, self.requests.outbox(&ids[1 - at]).await];
            if found == expected { Ok(()) } else { Err(format!("{found:?} instead of {expected:?}")) }
        };
        PATIENT.until("the callback is a dead letter, or is dropped", check).await;
        assert!(self.requests.read(&ids[at]).await.is_none(), "a callback has brought {} back", ids[at]);
        for id in ids {
            let request = |agents: Agents| {
                let id = id.clone();
                async move { agents.drop_dead_letters(&id, TIMEOUT).await }
            };
            self.requests.operate("the drop of a callback", request).await;
        }
        self.requests.cluster.reach("a callback of an ended agent");
    }

    /// Whether all commands have the newest forms. During an upgrade, each sender decides that by itself.
    async fn has_newest_forms(&mut self) -> bool {
        let request = async |agents: Agents| Ok(agents.fleet().map(|fleet| fleet.written_forms()));
        !self.requests.cluster.plan.has(Feature::Upgrade)
            && self.requests.operate("a read of the forms", request).await == Some(rafted_value::Forms::NEWEST)
    }

    async fn erase(&mut self, at: usize, is_by_request: bool) {
        self.settle().await;
        if is_by_request {
            self.note(at, "is erased".into());
            self.agents[at].messages.end_era();
            let request = |agents: Agents| {
                let (id, force) = (self.agents[at].id.clone(), self.may_have_dead_letters);
                async move { agents.erase(&id, force, TIMEOUT).await }
            };
            self.requests.operate("an erasure", request).await;
        } else {
            self.leave(at, true).await;
        }
        let agent = &mut self.agents[at];
        agent.model = Model::default();
        agent.secrets.end += 1;
        agent.erased_secrets = agent.secrets.clone().collect();
    }

    /// Takes a backup while timers, calls and deliveries may be under way.
    async fn save(&mut self) {
        if self.requests.cluster.plan.has(Feature::Effects) && self.requests.random.percent(70) {
            self.act(0, Action::Deliver).await;
            // A restore repeats this timer, and the sink checks that its delivery keeps its id.
            if self.requests.cluster.plan.has(Feature::Timers) && self.has_newest_forms().await {
                self.act(1, Action::DeliverLater { after_ms: 1_500 }).await;
            }
        }
        self.read(0).await;
        self.read(1).await;
        let saved = self.agents.each_ref().map(|agent| Some((agent.model.save()?, agent.secrets.clone())));
        let [Some(first), Some(second)] = saved else { return };
        self.note(0, "and its partner are saved".into());
        let ids = self.ids();
        let backup = Backup::take(&mut self.requests, &self.repository, &ids).await;
        self.backup = Some((backup, [first, second]));
        self.agents.iter_mut().flat_map(|agent| &mut agent.sent).for_each(|sent| sent.is_saved = true);
    }

    async fn restore(&mut self) {
        let Some((backup, saved)) = self.backup.clone() else { return };
        self.settle().await;
        self.note(0, "and its partner are restored".into());
        self.agents.iter().for_each(|agent| agent.messages.end_era());
        let restoring = backup.begin_restore(&mut self.requests).await;
        for (Agent { id, model, erased_secrets, .. }, (saved, secrets)) in self.agents.iter_mut().zip(saved) {
            let found = self.requests.read(id).await;
            self.may_have_dead_beat |= saved.state.has_beat();
            if saved.state.has_cron_timer() {
                self.requests.cluster.reach("a cron timer that is put back");
            }
            model.restore(&saved, found.as_ref()).unwrap_or_else(|difference| panic!("{id} is wrong: {difference}"));
            erased_secrets.retain(|secret| *secret > secrets.end);
            if model.awaited.iter().any(|event| self.deliveries.0.lock().contains_key(event)) {
                self.requests.cluster.reach("a restored timer that delivers");
            }
        }
        restoring.finish().await;
        // The other keys are free again.
        let is_kept = |sent: &Sent| sent.is_saved || (sent.key.serial() > 0 && sent.key.client() != UNNUMBERED);
        self.agents.iter_mut().for_each(|agent| agent.sent.retain(is_kept));
        self.may_have_dead_letters |= self.requests.cluster.plan.has(Feature::Effects);
        if self.may_have_dead_letters && !self.may_have_dead_beat && self.requests.random.percent(70) {
            self.send_letters().await;
        }
    }

    /// Sends the restored deliveries again. The sink checks their ids.
    async fn send_letters(&mut self) {
        for at in [0, 1] {
            let request = |agents: Agents| {
                let id = self.agents[at].id.clone();
                async move { agents.send_dead_letters(&id, TIMEOUT).await }
            };
            let letters = self.requests.operate("a repeat of dead letters", request).await;
            self.note(at, format!("sends {} dead letters", letters.sent));
        }
    }

    /// Begins a restore that never ends. The agents stay as they are, but the old rows are back on the disks.
    async fn abandon_restore(&mut self) {
        let Some((backup, saved)) = self.backup.clone() else { return };
        self.note(0, "and its partner get the first step of a restore".into());
        backup.abandon_restore(&mut self.requests).await;
        for (agent, (_, secrets)) in self.agents.iter_mut().zip(saved) {
            agent.erased_secrets.retain(|secret| *secret > secrets.end);
        }
    }

    fn ids(&self) -> [AgentId; 2] {
        self.agents.each_ref().map(|agent| agent.id.clone())
    }

    fn below(&mut self, end: usize) -> u64 {
        self.requests.random.below(end) as u64
    }

    fn note(&self, at: usize, event: String) {
        self.requests.cluster.note(format!("{} {event}", self.agents[at].id.key()));
    }
}
