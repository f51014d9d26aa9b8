//! Tests of the supervisor, including a randomized test in which a seed determines what the workers do.

use super::*;
use crate::config::DEFAULT_GRACE;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn leave(finish: Option<Uptime>, grace: Option<Uptime>) -> Leave {
    Leave { ending: StopReason::Stopped, finish, grace }
}

fn failed() -> StopReason {
    StopReason::Failed("x".to_owned())
}

impl Supervisor {
    fn step(&mut self, event: MemberEvent, now: Uptime) -> Vec<Order> {
        self.handle_events([event], now)
    }
}

/// The orders as a short text, without the pauses.
fn words(orders: &[Order]) -> String {
    let word = |order: &Order| match order {
        Order::Start { id, instance } => format!("start {id}.{instance}"),
        Order::End { id, how, .. } => format!("end {id} {how:?}"),
        Order::CutOff { id } => format!("cut {id}"),
        Order::AwaitRestart { id, .. } => format!("wait {id}"),
        Order::Gone { id, .. } => format!("gone {id}"),
    };
    orders.iter().map(word).collect::<Vec<_>>().join(", ")
}

/// Returns a supervisor with one running member for each entry of `ranks`. A member's rank is the position of its group
/// in the start order, and its ID is its index in `ranks`.
fn running(strategy: Strategy, restart: Restart, ranks: &[usize]) -> Supervisor {
    let mut supervisor = Supervisor::new(strategy, restart, DEFAULT_GRACE);
    for (id, rank) in (0..).zip(ranks) {
        supervisor.step(MemberEvent::Add { id, rank: *rank, once: false }, Uptime::ZERO);
    }
    for _ in ranks {
        for id in 0..ranks.len() as u64 {
            supervisor.step(MemberEvent::Started { id, instance: 1 }, Uptime::ZERO);
        }
    }
    assert!(supervisor.members.values().all(|member| member.up_since().is_some()));
    supervisor
}

fn exit(supervisor: &mut Supervisor, id: u64, instance: u64, now: Uptime) -> String {
    words(&supervisor.step(MemberEvent::Exited { id, instance, ending: failed() }, now))
}

#[test]
fn pauses_double_up_to_the_maximum_and_reset_after_a_long_run() {
    let mut supervisor = running(Strategy::OneForOne, When::Always.back_off(ms(100)..ms(1_000)), &[0]);
    let mut now = ms(5_000);
    let mut pauses = Vec::new();
    for instance in 1..=8 {
        let orders = supervisor.step(MemberEvent::Exited { id: 0, instance, ending: failed() }, now);
        let Order::AwaitRestart { pause, .. } = orders[0] else { panic!("{orders:?}") };
        pauses.push(pause);
        assert_eq!(supervisor.check_due(now + pause - ms(1)), []);
        now += pause;
        assert_eq!(words(&supervisor.check_due(now)), format!("start 0.{}", instance + 1));
        supervisor.step(MemberEvent::Started { id: 0, instance: instance + 1 }, now);
        now += if instance == 6 { ms(1_000) } else { ms(999) };
    }
    for (pause, longest) in pauses.iter().zip([100, 200, 400, 800, 1_000, 1_000, 100, 200]) {
        assert!(*pause <= ms(longest) && *pause >= ms(longest * 3 / 4), "{pauses:?}");
    }
}

#[test]
fn linear_pauses_grow_by_the_first_pause_up_to_the_maximum() {
    let linear = When::Always.linear_back_off(ms(100)..ms(450));
    let pauses = [0, 1, 2, 3, 4, u32::MAX].map(|failures| linear.pause(failures, 0));
    assert_eq!(pauses, [100, 200, 300, 400, 450, 450].map(ms));
    assert_eq!(linear.back_off(ms(100)..ms(450)).pause(2, 0), ms(400));
    assert!(When::Always.linear_back_off(ms(0)..ms(0)).pause(1, u64::MAX) > ms(0));
}

#[test]
fn a_back_off_from_zero_causes_no_busy_loop() {
    let restart = When::Always.back_off(ms(0)..ms(0));
    assert_eq!(restart.pause(0, 0), ms(0));
    assert!((1..100).all(|failures| restart.pause(failures, u64::MAX) > ms(0)));
}

#[test]
fn each_rule_restarts_after_its_stop_reasons() {
    let endings = [
        StopReason::Finished,
        failed(),
        StopReason::CutOff,
        StopReason::Stopped,
        StopReason::Moved,
        StopReason::Replaced,
    ];
    for (when, expected) in [
        (When::Always, [true, true, true, false, false, false]),
        (When::OnFailure, [false, true, true, false, false, false]),
        (When::Never, [false; 6]),
    ] {
        assert_eq!(endings.each_ref().map(|ending| Restart::from(when).applies_to(ending)), expected);
    }
}

#[test]
fn a_worker_that_fails_too_often_leaves_with_its_dependents() {
    let restart = || When::Always.back_off(ms(0)..ms(0)).at_most(1, ms(1_000));
    for (strategy, expected) in [
        (Strategy::OneForOne, "gone 1"),
        (Strategy::RestForOne, "gone 1, end 2 ForGood"),
        (Strategy::OneForAll, "gone 1, end 2 ForGood"),
    ] {
        let mut supervisor = running(strategy, restart(), &[0, 0, 1]);
        exit(&mut supervisor, 1, 1, ms(0));
        for id in [0, 2] {
            exit(&mut supervisor, id, 1, ms(0));
        }
        for id in [0, 1, 2, 0, 1, 2] {
            let instance = supervisor.members[&id].instance;
            supervisor.step(MemberEvent::Started { id, instance }, ms(10));
        }
        let instance = supervisor.members[&1].instance;
        assert_eq!(exit(&mut supervisor, 1, instance, ms(20)), expected, "{strategy:?}");
    }
    // Restarts from more than a second ago do not count towards the limit.
    let mut supervisor = running(Strategy::OneForOne, restart(), &[0]);
    exit(&mut supervisor, 0, 1, ms(0));
    assert_eq!(exit(&mut supervisor, 0, 2, ms(1_001)), "wait 0");
}

#[test]
fn ranks_end_from_the_last_and_start_from_the_first() {
    let mut supervisor = running(Strategy::RestForOne, When::Always.back_off(ms(10)..ms(10)), &[0, 1, 1, 2]);
    assert_eq!(exit(&mut supervisor, 0, 1, ms(0)), "wait 0, end 3 Again");
    assert_eq!(exit(&mut supervisor, 3, 1, ms(1)), "end 1 Again, end 2 Again");
    assert_eq!(exit(&mut supervisor, 2, 1, ms(2)), "");
    assert_eq!(words(&supervisor.check_due(ms(20))), "", "member 1 is still running");
    assert_eq!(exit(&mut supervisor, 1, 1, ms(30)), "start 0.2");
    let mut started = |id| words(&supervisor.step(MemberEvent::Started { id, instance: 2 }, ms(40)));
    assert_eq!([started(0), started(2), started(1)].join(" | "), "start 1.2, start 2.2 |  | start 3.2");
}

#[test]
fn a_worker_that_does_not_end_is_cut_off_and_never_runs_twice() {
    let mut supervisor = running(Strategy::OneForOne, When::Always.into(), &[0, 0]);
    let event = MemberEvent::Leave { id: 0, leave: leave(Some(ms(100)), Some(ms(50))) };
    assert_eq!(words(&supervisor.step(event, ms(0))), "end 0 Finish");
    assert_eq!(words(&supervisor.check_due(ms(99))), "");
    assert_eq!(words(&supervisor.check_due(ms(100))), "end 0 ForGood");
    assert_eq!(words(&supervisor.check_due(ms(150))), "cut 0");
    assert_eq!(words(&supervisor.check_due(ms(150) + BLOCKED_GRACE)), "gone 0");
    assert_eq!(exit(&mut supervisor, 0, 1, ms(9_000)), "");
    // If an aborted member must be restarted, the supervisor first waits until the old instance has ended.
    let mut supervisor = running(Strategy::OneForAll, When::Always.back_off(ms(1)..ms(1)), &[0, 0]);
    assert_eq!(exit(&mut supervisor, 0, 1, ms(0)), "wait 0, end 1 Again");
    assert_eq!(words(&supervisor.check_due(DEFAULT_GRACE)), "cut 1");
    assert_eq!(words(&supervisor.check_due(DEFAULT_GRACE * 10)), "");
    assert_eq!(exit(&mut supervisor, 1, 1, DEFAULT_GRACE * 11), "start 0.2, start 1.2");
}

#[test]
fn a_second_leave_event_can_shorten_the_grace_period() {
    let mut supervisor = running(Strategy::OneForOne, When::Always.into(), &[0]);
    supervisor.step(MemberEvent::Leave { id: 0, leave: leave(None, None) }, ms(0));
    assert_eq!(words(&supervisor.check_due(ms(1_000_000))), "");
    supervisor.step(MemberEvent::Leave { id: 0, leave: leave(None, Some(ms(10))) }, ms(1_000_000));
    assert_eq!(words(&supervisor.check_due(ms(1_000_010))), "cut 0");
}

#[test]
fn a_failed_first_start_is_retried_unless_once_is_set() {
    for (once, expected) in [(true, "gone 0"), (false, "wait 0")] {
        let mut supervisor = Supervisor::new(Strategy::OneForOne, Restart::default(), DEFAULT_GRACE);
        supervisor.step(MemberEvent::Add { id: 0, rank: 0, once }, ms(0));
        let ending = StopReason::StartFailed("x".to_owned());
        assert_eq!(words(&supervisor.step(MemberEvent::Exited { id: 0, instance: 1, ending }, ms(0))), expected);
    }
}

/// The activity of a worker in the random test.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Activity {
    Start,
    Run,
    End,
}

struct SimulatedWorkers {
    supervisor: Supervisor,
    now: Uptime,
    seed: u64,
    /// For each member ID: the number of its instance, its current activity, and when that activity ends.
    alive: BTreeMap<u64, (u64, Activity, Uptime)>,
    gone: BTreeSet<u64>,
}

impl SimulatedWorkers {
    fn random(&mut self, below: u64) -> u64 {
        self.seed = scatter(self.seed);
        self.seed % below
    }

    fn send(&mut self, event: MemberEvent) {
        let orders = self.supervisor.step(event, self.now);
        self.carry_out(orders);
    }

    fn carry_out(&mut self, orders: Vec<Order>) {
        for order in orders {
            let soon = self.now + ms(self.random(50));
            match order {
                Order::Start { id, instance } => {
                    assert!(!self.gone.contains(&id), "member {id} was started after its removal");
                    let before = self.alive.insert(id, (instance, Activity::Start, soon));
                    assert_eq!(before, None, "two instances of {id}");
                }
                // One time in eight, the member ignores the order.
                Order::End { id, .. } if self.random(8) > 0 => {
                    self.alive.entry(id).and_modify(|(_, activity, until)| (*activity, *until) = (Activity::End, soon));
                }
                Order::CutOff { id } => {
                    self.alive.entry(id).and_modify(|(_, activity, until)| (*activity, *until) = (Activity::End, soon));
                }
                Order::Gone { id, .. } => {
                    assert!(self.gone.insert(id), "member {id} was removed twice");
                    assert!(!self.alive.contains_key(&id), "{id} still runs");
                }
                Order::End { .. } | Order::AwaitRestart { .. } => {}
            }
        }
    }

    /// Runs the next step of a worker or the supervisor's next timer, whichever is due first. Returns `false` if there
    /// is nothing left to run.
    fn run_next(&mut self, fails: bool) -> bool {
        let next = self.alive.iter().filter(|(_, (_, activity, _))| fails || *activity != Activity::Run);
        let next =
            next.map(|(id, (instance, activity, until))| (*until, *id, *instance, *activity)).min_by_key(|next| next.0);
        let due = self.supervisor.due();
        match next {
            Some((until, id, instance, activity)) if due.is_none_or(|due| until <= due) => {
                self.now = self.now.max(until);
                if activity == Activity::Start && (!fails || self.random(4) > 0) {
                    let until = self.now + ms(self.random(500));
                    self.alive.insert(id, (instance, Activity::Run, until));
                    self.send(MemberEvent::Started { id, instance });
                } else {
                    self.alive.remove(&id);
                    self.send(MemberEvent::Exited { id, instance, ending: failed() });
                }
                true
            }
            _ => {
                let Some(due) = due else { return false };
                self.now = self.now.max(due);
                let orders = self.supervisor.check_due(self.now);
                self.carry_out(orders);
                true
            }
        }
    }
}

/// No member ever has two instances, and no member is started after it has left. Once the failures stop, all members
/// run.
#[test]
fn after_random_failures_all_members_run_and_none_twice() {
    for seed in 0..30 {
        let strategy = [Strategy::OneForOne, Strategy::OneForAll, Strategy::RestForOne][seed as usize % 3];
        let restart = When::Always.back_off(ms(10)..ms(200));
        let restart = if seed % 2 == 0 { restart } else { restart.at_most(3, ms(500)) };
        let supervisor = Supervisor::new(strategy, restart, ms(30));
        let mut world =
            SimulatedWorkers { supervisor, now: ms(0), seed, alive: BTreeMap::new(), gone: BTreeSet::new() };
        for id in 0..60 {
            for _ in 0..world.random(8) {
                world.run_next(true);
            }
            match world.random(4) {
                0 => {
                    let (id, finish, grace) = (world.random(60), world.random(60), world.random(60));
                    let leave = leave((finish > 30).then_some(ms(finish)), Some(ms(grace)));
                    world.send(MemberEvent::Leave { id, leave });
                }
                _ => {
                    let rank = world.random(3) as usize;
                    world.send(MemberEvent::Add { id, rank, once: false });
                }
            }
        }
        for _ in 0..300 {
            world.run_next(true);
        }
        let mut steps = 0;
        while world.run_next(false) {
            steps += 1;
            assert!(steps < 10_000, "seed {seed} does not settle");
        }
        let up = world.supervisor.members.values().filter(|member| member.up_since().is_some()).count();
        assert_eq!(
            (up, up),
            (world.supervisor.members.len(), world.alive.len()),
            "seed {seed}: {:?}",
            world.supervisor
        );
    }
}
