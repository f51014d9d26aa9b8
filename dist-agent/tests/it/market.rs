//! Runs the example `market` in real processes, and audits its books after faults.

mod audit;
mod services;
mod shop;

use std::{sync::mpsc, thread};

use serde_json::{Value, json};

use self::audit::{audit, is_paid};
use self::services::Services;
use self::shop::{Customer, HOLD_SECONDS, OPERATOR, Shop, TIMEOUT, number};
use crate::support::{Cluster, NodeProcess, example, until};

const EVENTS: [&str; 2] = ["jazz", "rock"];
const ORDERS_PER_KILL: u64 = 12;
const SEATS_PER_LARGE_ORDER: u64 = 100;
/// A hold expires at the next tick, which may be this late on an overloaded machine.
const MAX_EXPIRY_DELAY_SECONDS: u64 = 10;

fn cart(lines: &[(&str, &[u64])], card: &str) -> Value {
    let lines = Vec::from_iter(lines.iter().map(|(event, seats)| json!({"event": event, "seats": seats})));
    json!({"lines": lines, "max_wallet_cents": 333, "card": card})
}

#[test]
#[ignore = "long"]
fn customers_log_in_learn_why_orders_fail_and_have_only_their_own_rights() {
    let services = Services::start();
    let (shop, _cluster) = Shop::start(&services, 1);
    shop.create_event("jazz", 3);
    let customers = ["ann", "bob"].map(|name| shop.sign_up(name));
    let [ann, bob] = &customers;
    let login = |password: &str| json!({"email": " Ann@Example.org", "password": password});
    assert_eq!(shop.send("", "POST /api/login", &login("a long password")).expect(200).json()["customer"], ann.id);
    shop.send("", "POST /api/sign-up", &login("another password")).expect(403);

    let first = cart(&[("jazz", &[2])], "valid");
    let paid = shop.buy(ann, 1, &first);
    assert!(is_paid(&paid) && shop.buy(ann, 1, &first) == paid, "{paid}");
    for (id, cart, refusal) in [
        (1, cart(&[("jazz", &[1, 2])], "valid"), json!({"seat_taken": {"event": "jazz", "seat": 2}})),
        (2, cart(&[("jazz", &[1]), ("opera", &[1])], "valid"), json!({"no_such_event": {"event": "opera"}})),
        (3, cart(&[("jazz", &[3])], "stolen"), json!("card_declined")),
    ] {
        assert_eq!(shop.buy(bob, id, &cart)["status"]["failed"], refusal);
    }

    for id in ["%00".to_owned(), "x".repeat(65)] {
        shop.send(&bob.token, &format!("PUT /api/orders/{id}"), &first).expect(400);
    }
    shop.send("", "PUT /api/orders/4", &first).expect(401);
    shop.call(&bob.token, &format!("customer/{}/query", ann.id), json!({"balance": {}})).expect(403);
    shop.call(&bob.token, &format!("customer/{}/command", bob.id), json!({"credit": {"cents": 1}})).expect(403);
    shop.call(OPERATOR, "account/ann%40example.org/query", json!({"credentials": {}})).expect(403);
    assert!(matches!(shop.send(&bob.token, "GET /api/revenue?start=0&end=1", &Value::Null).status, 401 | 403));
    assert_eq!(shop.get("/api/cities/atlantis?from=0")["items"], json!([]));
    assert_eq!(audit(&shop, &services, &customers, &["jazz"]).len(), 2);

    shop.call(OPERATOR, "office/main/command", json!({"close_day": {}})).expect(200);
    let reports = || shop.call(OPERATOR, "office/main/query", json!({"reports": {}})).expect(200).json();
    let report = until(TIMEOUT, "the report is made", || reports().pointer("/answer/0/1").cloned());
    assert_eq!(report["cents"], shop.get(&format!("/api/revenue?start=0&end={}", report["until"])));
}

/// Places orders concurrently, and kills and restarts a node while they run. Returns the answers that the buyers got.
/// Some orders compete for a seat, and some cards are declined.
fn buy_during_kill(shop: &Shop, customers: &[Customer], round: u64, node: &mut NodeProcess) -> Vec<Value> {
    let (answer, answers) = mpsc::channel();
    thread::scope(|scope| {
        for (index, customer) in customers.iter().enumerate() {
            let answer = answer.clone();
            let ids =
                (round * ORDERS_PER_KILL + 1..=(round + 1) * ORDERS_PER_KILL).skip(index).step_by(customers.len());
            scope.spawn(move || {
                for id in ids {
                    let contested = if id.is_multiple_of(4) { id - 1 } else { id };
                    let card = if id.is_multiple_of(5) { "stolen" } else { "valid" };
                    let cart = cart(&[("jazz", &[id]), ("rock", &[contested])], card);
                    answer.send(shop.buy(customer, id, &cart)).unwrap();
                }
            });
        }
        drop(answer);
        let first = answers.recv().unwrap();
        node.kill();
        node.start();
        node.wait_until_ready();
        answers.iter().chain([first]).collect()
    })
}

/// Backs the cluster up while analytics is down, and each customer has an order whose card was charged without an
/// answer. Then destroys the cluster, so these buyers never get an outcome.
fn back_up_and_destroy(shop: &Shop, cluster: Cluster, services: &Services, customers: &[Customer], file: &str) {
    let payments = services.records.lock().payments.len() + customers.len();
    services.records.lock().is_analytics_down = true;
    services.records.lock().loses_payment_answers = true;
    let are_charged = || services.records.lock().payments.len() == payments;
    thread::scope(|scope| {
        for (id, customer) in (90_u64..).zip(customers) {
            let (request, cart) = (format!("PUT /api/orders/{id}"), cart(&[("jazz", &[id]), ("rock", &[id])], "valid"));
            scope.spawn(move || {
                until(TIMEOUT, "the order is placed", || {
                    shop.send_once(&customer.token, &request, "", &cart);
                    are_charged()
                });
            });
        }
        until(TIMEOUT, "the cards are charged", are_charged);
        shop.ctl(&format!("backup {file}")).unwrap();
        drop(cluster);
    });
}

#[test]
#[ignore = "long"]
fn the_books_agree_to_the_cent_after_kills_a_change_of_types_and_a_restore() {
    let (services, changed) = (Services::start(), example("changed_market"));
    let (shop, mut cluster) = Shop::start(&services, 3);
    EVENTS.iter().for_each(|event| shop.create_event(event, 100));
    let customers = ["ann", "bob", "eve"].map(|name| shop.sign_up(name));
    let mut answers = Vec::new();
    let check = |shop: &Shop, answers: &[Value]| {
        let orders = audit(shop, &services, &customers, &EVENTS);
        for answer in answers {
            let is_kept = |order: &Value| order["order"] == answer["order"] && order["status"] == answer["status"];
            let refusal = &answer["status"]["failed"];
            assert_eq!(orders.iter().any(is_kept), refusal["seat_taken"].is_null(), "{answer}");
            assert!(is_paid(answer) || refusal == "card_declined" || refusal["seat_taken"].is_object(), "{answer}");
        }
        orders
    };

    for (round, node) in (0..).zip(&mut cluster.nodes) {
        answers.extend(buy_during_kill(&shop, &customers, round, node));
    }
    assert!(check(&shop, &answers).iter().all(|order| order["bill"]["fee_cents"].is_null()));

    for (round, node) in (3..).zip(&mut cluster.nodes) {
        node.program.clone_from(&changed);
        answers.extend(buy_during_kill(&shop, &customers, round, node));
    }
    // The command fails for a day, because remembered replies still have the old types.
    let convert = || shop.ctl("convert event").unwrap_or_else(|report| report);
    until(TIMEOUT, "the seats are converted", || convert().contains("no agent has old data"));
    answers.extend(buy_during_kill(&shop, &customers, 6, &mut cluster.nodes[0]));
    assert!(check(&shop, &answers).iter().all(|order| order["bill"]["fee_cents"] == 0));

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("market.bak").display().to_string();
    back_up_and_destroy(&shop, cluster, &services, &customers, &file);
    let (shop, _cluster) = Shop::of(&changed, &services, 1, &["--await-restore"]);
    services.records.lock().is_analytics_down = false;
    services.records.lock().loses_payment_answers = false;
    shop.ctl(&format!("restore {file} --go-live")).unwrap();
    assert_eq!(shop.orders().iter().filter(|order| order["status"] == "charging").count(), customers.len());
    // The exports go first, because the answers to the charges cause newer exports.
    shop.ctl("dead-letters default event --send").unwrap();
    shop.ctl("dead-letters default order --send").unwrap();
    answers.push(shop.buy(&customers[0], 100, &cart(&[("jazz", &[100])], "valid")));
    let count_paid = |orders: &[Value]| orders.iter().filter(|order| is_paid(order)).count();
    assert_eq!(count_paid(&check(&shop, &answers)), count_paid(&answers) + customers.len());
    assert!(count_paid(&answers) > answers.len() / 3);
}

/// Sells the seats after `sold`, and prints the cost. Returns the bytes of log for each seat.
fn sell(shop: &Shop, customer: &Customer, sold: u64, count: u64) -> f64 {
    let log_bytes = || shop.metric("rafted_value_log_bytes_total").unwrap();
    let cpu_seconds = || shop.metric("process_cpu_seconds_total").unwrap_or(f64::NAN);
    let (changes, bytes, seconds) = (changes_of_jazz(shop), log_bytes(), cpu_seconds());
    for seats in Vec::from_iter(sold + 1..=sold + count).chunks(SEATS_PER_LARGE_ORDER as usize) {
        let order = shop.buy(customer, seats[0], &cart(&[("jazz", seats)], "valid"));
        assert!(is_paid(&order), "{order}");
    }
    until(TIMEOUT, "the seats are sold", || changes_of_jazz(shop) == changes + 2 * count);
    let (bytes, micros) = ((log_bytes() - bytes) / count as f64, (cpu_seconds() - seconds) * 1e6 / count as f64);
    println!("seats {} to {}: {bytes:.0} bytes of log and {micros:.0} µs of CPU each", sold + 1, sold + count);
    bytes
}

fn changes_of_jazz(shop: &Shop) -> u64 {
    number(&shop.get("/v1/agents/default/event/jazz")["state"]["changes"])
}

fn let_hold_expire(shop: &Shop, customer: &Customer, seat: u64) {
    let changes = changes_of_jazz(shop);
    shop.call(&customer.token, "event/jazz/command", json!({"hold": {"seat": seat}})).expect(200);
    until(TIMEOUT, "the hold expires", || changes_of_jazz(shop) == changes + 2);
}

fn sell_during_an_outage(seats: u64) {
    let services = Services::start();
    services.records.lock().is_analytics_down = true;
    let (shop, mut cluster) = Shop::start(&services, 1);
    shop.resize(1);
    let (tenth, spare_seat) = (seats / 10, seats + 1);
    shop.create_event("jazz", spare_seat);
    let ann = shop.sign_up("ann");
    let costs = Vec::from_iter((0..10).map(|part| sell(&shop, &ann, part * tenth, tenth)));
    assert!(costs[0] > 0.0 && costs[9] < 1.5 * costs[0], "bytes of log for each seat: {costs:?}");
    let_hold_expire(&shop, &ann, spare_seat);

    // The event stays in its group, because a split moves the lighter half.
    shop.resize(4);
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_ready();
    let_hold_expire(&shop, &ann, spare_seat);

    services.records.lock().is_analytics_down = false;
    audit(&shop, &services, &[ann], &["jazz"]);
    let records = services.records.lock();
    let holds = &records.changes["jazz"][2 * seats as usize..];
    assert_eq!(holds.len(), 4);
    for held in [0, 2] {
        let seconds = (number(&holds[held + 1]["at"]) - number(&holds[held]["at"])) / 1_000;
        assert!((HOLD_SECONDS..HOLD_SECONDS + MAX_EXPIRY_DELAY_SECONDS).contains(&seconds), "{holds:?}");
    }
}

#[test]
#[ignore = "long"]
fn sales_and_holds_continue_while_analytics_is_down() {
    sell_during_an_outage(2_000);
}

#[test]
#[ignore = "long"]
fn heavy_100_000_seats_sell_at_a_flat_cost_while_analytics_is_down() {
    sell_during_an_outage(100_000);
}
