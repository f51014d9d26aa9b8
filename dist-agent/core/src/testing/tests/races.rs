//! Checks that held and shuffled calls arrive in all the orders of a cluster, and in no other order.

use std::collections::BTreeSet;
use std::time::Duration;

use self::peer::Peer;
use super::{Diary, DiaryCommand, QUOTA, diaries};
use crate::Effect;
use crate::testing::{CallKind, HeldCall, TestAgents};

#[crate::agent("peer")]
mod peer {
    use std::time::Duration;

    use crate::Context;

    /// Records the notes and the callbacks that it receives.
    #[derive(Default)]
    pub struct Peer {
        notes: Vec<String>,
    }

    impl Peer {
        pub fn send(&mut self, cx: &mut Context<Self>, to: String, text: String) {
            cx.to::<Peer>(&to).note(text);
        }

        /// Sends a note, whose callbacks add a note to this agent.
        pub fn request(&mut self, cx: &mut Context<Self>, to: String, text: String) {
            let call = cx.to::<Peer>(&to).note(text.clone());
            call.then(|me| me.answered(format!("+{text}"))).or_else(|me| me.answered(format!("-{text}")));
        }

        pub fn send_later(&mut self, cx: &mut Context<Self>, to: String) {
            cx.timer("later").after(Duration::from_secs(60)).send_and_mail(to);
        }

        #[internal]
        pub fn send_and_mail(&mut self, cx: &mut Context<Self>, to: String) {
            cx.to::<Peer>(&to).note("late".to_owned());
            cx.deliver("mail", "sent");
        }

        /// Refuses a note that begins with `!`.
        pub fn note(&mut self, text: String) -> Result<(), String> {
            if text.starts_with('!') {
                return Err(text);
            }
            self.notes.push(text);
            Ok(())
        }

        #[internal]
        pub fn answered(&mut self, text: String) {
            self.notes.push(text);
        }

        pub fn notes(&self) -> String {
            self.notes.join(" ")
        }
    }
}

fn peers() -> TestAgents {
    TestAgents::new().with::<Peer>()
}

fn held_peers() -> TestAgents {
    let agents = peers();
    agents.hold_calls();
    agents
}

fn send(agents: &TestAgents, from: &str, to: &str, text: &str) {
    agents.get::<Peer>(QUOTA, from).send(to.to_owned(), text.to_owned()).unwrap();
}

fn request(agents: &TestAgents, from: &str, to: &str, text: &str) {
    agents.get::<Peer>(QUOTA, from).request(to.to_owned(), text.to_owned()).unwrap();
}

fn notes(agents: &TestAgents, key: &str) -> String {
    agents.get::<Peer>(QUOTA, key).notes().unwrap_or_default()
}

fn route(call: &HeldCall) -> (&str, &str, CallKind, bool) {
    (call.sender.key(), call.target.key(), call.kind, call.is_ready)
}

/// Returns the notes of `ann` after `begin`, with each of many seeds. Checks that each seed gives its result twice.
fn outcomes(begin: impl Fn(&TestAgents)) -> Vec<String> {
    let outcome = |seed| {
        let agents = held_peers();
        agents.shuffle(seed);
        begin(&agents);
        agents.deliver_all();
        notes(&agents, "ann")
    };
    let repeated = |seed| {
        let first = outcome(seed);
        assert_eq!(first, outcome(seed), "seed {seed}");
        first
    };
    Vec::from_iter((0..40).map(repeated).collect::<BTreeSet<_>>())
}

#[test]
fn a_seed_finds_a_stale_reply_that_the_default_order_hides() {
    let begin = |agents: &TestAgents| {
        request(agents, "ann", "bob", "old");
        request(agents, "ann", "cy", "new");
    };
    let agents = peers();
    begin(&agents);
    assert_eq!(notes(&agents, "ann"), "+old +new");
    assert_eq!(outcomes(begin), ["+new +old", "+old +new"]);
}

#[test]
fn only_the_calls_of_one_sender_to_one_target_keep_their_order() {
    let found = outcomes(|agents| {
        send(agents, "bob", "ann", "1");
        send(agents, "bob", "ann", "2");
        send(agents, "cy", "ann", "x");
    });
    assert_eq!(found, ["1 2 x", "1 x 2", "x 1 2"]);
}

#[test]
fn callbacks_keep_their_order_and_may_overtake_calls() {
    let found = outcomes(|agents| {
        send(agents, "bob", "ann", "x");
        request(agents, "ann", "bob", "1");
        request(agents, "ann", "bob", "2");
    });
    assert_eq!(found, ["+1 +2 x", "+1 x +2", "x +1 +2"]);
}

#[test]
fn a_later_then_may_overtake_an_or_else() {
    let found = outcomes(|agents| {
        request(agents, "ann", "bob", "!1");
        request(agents, "ann", "bob", "2");
    });
    assert_eq!(found, ["+2 -!1", "-!1 +2"]);
}

#[test]
fn rejections_may_overtake_each_other_and_block_only_their_own_lanes() {
    let agents = held_peers();
    request(&agents, "ann", "bob", "!1");
    send(&agents, "ann", "bob", "2");
    request(&agents, "ann", "cy", "!3");
    agents.deliver(&agents.held_calls()[0]);
    agents.deliver(&agents.held_calls()[2]);
    let held = agents.held_calls();
    let expected = [
        ("bob", "ann", CallKind::Rejection, true),
        ("ann", "bob", CallKind::Call, false),
        ("cy", "ann", CallKind::Rejection, true),
    ];
    assert_eq!(Vec::from_iter(held.iter().map(route)), expected);
    agents.deliver(&held[2]);
    assert_eq!(route(&agents.held_calls()[2]), ("ann", "ann", CallKind::Callback, true));
    agents.deliver_all();
    assert_eq!([notes(&agents, "ann"), notes(&agents, "bob")], ["-!3 -!1", "2"]);
}

#[test]
fn timers_and_sinks_continue_while_calls_are_held() {
    let agents = held_peers();
    agents.get::<Peer>(QUOTA, "ann").send_later("bob".to_owned()).unwrap();
    agents.pass(Duration::from_secs(3_600));
    assert_eq!(agents.take_effects(), [Effect::deliver("mail", "sent")]);
    assert_eq!(notes(&agents, "bob"), "");
    assert_eq!(route(&agents.deliver_one().unwrap()), ("ann", "bob", CallKind::Call, true));
    assert_eq!(notes(&agents, "bob"), "late");
    assert_eq!(agents.deliver_one(), None);
}

#[test]
fn with_a_seed_alone_calls_arrive_before_their_command_returns() {
    let outcome = |seed| {
        let agents = diaries();
        agents.shuffle(seed);
        let to = vec!["bob".to_owned(), "cy".to_owned()];
        agents.agent::<Diary>(QUOTA, "ann").command(DiaryCommand::Send { to, count: 2 }).unwrap();
        ["bob", "cy"].map(|key| agents.agent::<Diary>(QUOTA, key).state().unwrap().lines)
    };
    for seed in 0..4 {
        assert_eq!(outcome(seed), [["0 from ann", "1 from ann"]; 2], "seed {seed}");
    }
}

#[test]
fn a_call_to_a_full_target_lets_other_calls_go_first() {
    let agents = diaries();
    agents.hold_calls();
    agents.agent::<Diary>(QUOTA, "ann").command(DiaryCommand::SendTwice { bytes: 800_000 }).unwrap();
    agents.agent::<Diary>(QUOTA, "ann").command(DiaryCommand::SendTwice { bytes: 800_000 }).unwrap();
    let senders = Vec::from_iter(std::iter::from_fn(|| agents.deliver_one()).map(|call| call.sender.key().to_owned()));
    assert_eq!(senders, ["ann", "ann", "bob", "ann", "bob", "ann", "bob", "bob"]);
}

#[test]
#[should_panic(expected = "an earlier call from acme/peer/ann to acme/peer/bob is still held")]
fn a_call_cannot_overtake_an_earlier_one_in_its_lane() {
    let agents = held_peers();
    send(&agents, "ann", "bob", "1");
    send(&agents, "ann", "bob", "2");
    agents.deliver(&agents.held_calls()[1]);
}

#[test]
#[should_panic(expected = "this call is no longer held")]
fn a_call_cannot_arrive_twice() {
    let agents = held_peers();
    send(&agents, "ann", "bob", "1");
    let call = agents.deliver_one().unwrap();
    send(&agents, "ann", "bob", "2");
    agents.deliver(&call);
}
