//! Tests the market's agents without nodes, on a simulated clock. Any dead letter makes such a test panic.

use std::time::Duration;

use dist_agent::{Caller, testing::TestAgents};
use serde_json::{Value, json};

use super::account::agent::{Account, Credentials};
use super::order::agent::{Order, PAYMENT_TIMEOUT, Status};
use super::types::{Cart, Line, Refusal, SHOP};
use super::{customer::Customer, event::Event, node::EACH_NIGHT, office::Office};

const SECOND: Duration = Duration::from_secs(1);
const HOLD_SECONDS: u32 = 60;

/// Returns a market in which each event has three seats for 1,000 cents, and each customer has 1,500 cents.
fn market() -> TestAgents {
    let agents = TestAgents::new().with::<Account>().with::<Customer>().with::<Event>().with::<Order>();
    for key in ["jazz", "rock"] {
        let event = agents.get::<Event>(SHOP, key);
        event.create(key.into(), "Berlin".into(), agents.now(), HOLD_SECONDS).unwrap();
        event.add_seats(3, 1_000).unwrap().unwrap();
    }
    for name in ["ann", "bob"] {
        let credentials = Credentials { customer: name.into(), salt: Vec::new(), password_hash: Vec::new() };
        agents.get::<Account>(SHOP, &format!("{name}@example.org")).open(credentials).unwrap();
        agents.get::<Customer>(SHOP, name).credit(1_500).unwrap();
    }
    agents
}

/// Places an order for Ann.
fn buy(agents: &TestAgents, order: &str, lines: &[(&str, &[u32])]) -> Result<Status, Refusal> {
    let lines = lines.iter().map(|&(event, seats)| Line { event: event.into(), seats: seats.into() }).collect();
    let cart = Cart { lines, max_wallet_cents: u64::MAX, card: "valid".into() };
    agents.get::<Order>(SHOP, order).place("ann".into(), cart).unwrap()?;
    Ok(status(agents, order))
}

fn status(agents: &TestAgents, order: &str) -> Status {
    agents.get::<Order>(SHOP, order).summary().unwrap().status
}

fn user(name: &str) -> Caller {
    Caller::User { subject: name.into() }
}

fn free_seats(agents: &TestAgents, event: &str) -> Vec<u32> {
    let offers = agents.get::<Event>(SHOP, event).offers(1).unwrap();
    offers.iter().filter(|offer| offer.is_available).map(|offer| offer.seat).collect()
}

fn take_deliveries(agents: &TestAgents, sink: &str) -> Vec<Value> {
    let effects = agents.take_effects();
    let deliveries = effects.iter().filter_map(|effect| effect.as_delivery()).filter(|(name, _)| *name == sink);
    deliveries.map(|(_, payload)| serde_json::from_slice(payload).unwrap()).collect()
}

#[test]
fn the_card_pays_the_rest_and_sold_seats_outlast_all_timers() {
    let agents = market();
    agents.get_as::<Event>(user("ann"), SHOP, "jazz").hold(1).unwrap().unwrap();
    assert_eq!(buy(&agents, "o", &[("jazz", &[1]), ("rock", &[2])]), Ok(Status::Charging));
    assert_eq!(
        take_deliveries(&agents, "payments"),
        [json!({"charge": {"order": "o", "card": "valid", "cents": 500}})]
    );
    agents.get::<Order>(SHOP, "o").charged(true).unwrap();
    agents.pass(2 * PAYMENT_TIMEOUT);
    assert!(matches!(status(&agents, "o"), Status::Paid(_)));
    assert_eq!([free_seats(&agents, "jazz"), free_seats(&agents, "rock")], [[2, 3], [1, 3]]);
    assert_eq!(agents.get::<Customer>(SHOP, "ann").balance(), Ok(0));
}

#[test]
fn a_buyer_learns_which_seat_was_taken_and_keeps_none() {
    let agents = market();
    agents.get_as::<Event>(user("bob"), SHOP, "rock").hold(2).unwrap().unwrap();
    let taken = Refusal::SeatTaken { event: "rock".into(), seat: 2 };
    assert_eq!(buy(&agents, "o", &[("jazz", &[1]), ("rock", &[1, 2, 3])]), Err(taken));
    assert_eq!((free_seats(&agents, "jazz"), free_seats(&agents, "rock")), (vec![1, 2, 3], vec![1, 3]));
    assert_eq!(agents.get::<Customer>(SHOP, "ann").balance(), Ok(1_500));
}

#[test]
fn no_cart_causes_a_dead_letter() {
    let agents = market();
    for (event, seat, refusal) in [
        ("rock", 0, Refusal::NoSuchSeat { event: "rock".into(), seat: 0 }),
        ("jazz", 1, Refusal::SeatTaken { event: "jazz".into(), seat: 1 }),
    ] {
        assert_eq!(buy(&agents, event, &[("jazz", &[1]), (event, &[seat])]), Err(refusal));
    }
    assert!(buy(&agents, "o", &[]).is_err());
    assert!(buy(&agents, "o", &[("jazz", &[1; 101])]).is_err());
    assert!(buy(&agents, "o", &[("jazz", &[1]), ("rock", &[])]).is_err());
    assert!(buy(&agents, "o", &[("jazz", &[1]), (&"x".repeat(5_000), &[1])]).is_err());
    assert_eq!(free_seats(&agents, "jazz"), [1, 2, 3]);
}

#[test]
fn a_charge_after_the_timeout_is_refunded() {
    let agents = market();
    assert_eq!(buy(&agents, "o", &[("jazz", &[1, 2])]), Ok(Status::Charging));
    agents.pass(PAYMENT_TIMEOUT + SECOND);
    agents.get::<Order>(SHOP, "o").charged(true).unwrap();
    assert_eq!(status(&agents, "o"), Status::Failed(Refusal::NotPaidInTime));
    assert_eq!(take_deliveries(&agents, "payments")[1..], [json!({"refund": {"order": "o"}})]);
    assert_eq!(free_seats(&agents, "jazz"), [1, 2, 3]);
    assert_eq!(agents.get::<Customer>(SHOP, "ann").balance(), Ok(1_500));
}

#[test]
fn orders_do_not_revive_an_erased_customer() {
    let agents = market();
    assert_eq!(buy(&agents, "open", &[("jazz", &[1, 2])]), Ok(Status::Charging));
    agents.get::<Customer>(SHOP, "ann").leave().unwrap();
    agents.get::<Order>(SHOP, "open").charged(false).unwrap();
    assert_eq!(buy(&agents, "late", &[("jazz", &[3])]), Ok(Status::Failed(Refusal::NoSuchCustomer)));
    assert_eq!(free_seats(&agents, "jazz"), [1, 2, 3]);
    assert!(agents.get::<Customer>(SHOP, "ann").balance().unwrap_err().is_not_found());
    assert!(agents.get::<Account>(SHOP, "ann@example.org").credentials().unwrap_err().is_not_found());
}

#[test]
fn a_hold_belongs_to_its_customer_and_expires_on_time_while_analytics_is_down() {
    let agents = market();
    agents.set_sink_down("analytics", true);
    let [ann, bob] = ["ann", "bob"].map(|name| agents.get_as::<Event>(user(name), SHOP, "jazz"));
    ann.hold(1).unwrap().unwrap();
    agents.pass((HOLD_SECONDS - 1) * SECOND);
    assert_eq!(ann.hold(1), Ok(Ok(())));
    bob.release(1).unwrap();
    assert!(ann.offers(1).unwrap()[0].is_available && !bob.offers(1).unwrap()[0].is_available);
    agents.pass(2 * SECOND);
    assert_eq!(bob.hold(1), Ok(Ok(())));
}

#[test]
fn each_nightly_report_begins_where_the_last_one_ended() {
    let agents = TestAgents::new().with::<Office>();
    let agents = agents.job::<Office>("report", (SHOP, "main"), EACH_NIGHT, |office| office.nightly());
    agents.pass(2 * 86_400 * SECOND);
    let periods = take_deliveries(&agents, "revenue");
    assert_eq!(periods.len(), 2);
    assert_eq!(periods[0]["end"], periods[1]["start"]);
}
