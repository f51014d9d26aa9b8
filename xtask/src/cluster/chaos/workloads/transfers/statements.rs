//! Transfers between the accounts of the module `ledger`, which have statements, confirmations and refunds. Some
//! receivers refuse the money, panic, or do not exist. Each balance must equal the sum of its statement. Each debit must
//! have either one credit and one confirmation, or one refund.
//!
//! After the last fault, the clients continue at full speed while a backup is taken. The same checks then apply to an
//! empty cluster into which that backup is restored. The backup waits for the end of the faults, because an interrupted
//! backup would delay the test's splits and merges for minutes.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    CLIENTS, CLOSED, FICKLE, HOT, PAYERS, Run,
    books::{Accepts, Account, Booking, Books, Order, Step},
    payer,
};
use crate::cluster::{
    chaos::ANSWER_TIMEOUT,
    client::{Client, Request},
    counting::QUOTA,
    random::Random,
};

const MODULE: &str = "ledger";
const PANICKING: &str = "panicking";
/// The receiver that is never created.
const MISSING: &str = "missing";
/// The deposits of a large account have 640 KiB. Above 256 KiB, an agent's rows need their own blocks in a backup.
const LARGE_DEPOSITS: usize = 10;
const NOTE_BYTES: usize = 64 << 10;

pub fn run(run: &Run<'_>) -> Result<String> {
    if !run.has_module(MODULE)? {
        return Ok(format!("skipped, because the nodes do not have the module `{MODULE}`"));
    }
    let orders = Mutex::new(open_accounts(run)?);
    let is_saved = AtomicBool::new(false);
    let before_backup = thread::scope(|scope| {
        let (orders, is_saved) = (&orders, &is_saved);
        let clients =
            Vec::from_iter((0..CLIENTS).map(|client| scope.spawn(move || pay(run, client, orders, is_saved))));
        let saved = save_after_faults(run, orders);
        is_saved.store(true, Ordering::SeqCst);
        for client in clients {
            client.join().map_err(|_| anyhow!("a client has panicked"))??;
        }
        saved
    })?;
    let (orders, books) = (orders.into_inner(), read_books(run, run.client)?);
    books.check(&orders, orders.len())?;
    run.replicated.lock().extend([&payer(0), &payer(1), FICKLE].map(path));
    let restored = run.backup.with_restored(None, |client| {
        let restored = read_books(run, client)?;
        restored.check(&orders, before_backup)?;
        let in_flight = restored.ended_after_restore(&books)?;
        Ok(format!("{}, of which {in_flight} were in flight in the backup", restored.summary()))
    })?;
    Ok(format!("{}; after a restore, {restored}", books.summary()))
}

/// Returns the key and the initial mode of each account.
fn accounts() -> impl Iterator<Item = (String, &'static str)> {
    let receivers = [(HOT, "accept"), (FICKLE, "accept"), (CLOSED, "refuse"), (PANICKING, "panic")];
    (0..PAYERS).map(|number| (payer(number), "accept")).chain(receivers.map(|(key, mode)| (key.to_owned(), mode)))
}

/// Opens all accounts, and gives a payer and a receiver large statements. Returns the deposits.
fn open_accounts(run: &Run<'_>) -> Result<Vec<Order>> {
    for (key, mode) in accounts() {
        command(run, &key, &json!({"open": {"mode": mode}}))?;
    }
    let mut orders = Vec::new();
    for account in [payer(0), HOT.to_owned()] {
        for number in 0..LARGE_DEPOSITS {
            let (id, cents) = (format!("{account}-{number}"), 100);
            command(run, &account, &json!({"deposit": {"id": id, "cents": cents, "note": note(&id)}}))?;
            orders.push(Order { id, account: account.clone(), cents, to: None });
        }
    }
    Ok(orders)
}

fn note(id: &str) -> String {
    id.chars().cycle().take(NOTE_BYTES).collect()
}

/// Sends transfers until the backup is finished, and appends them to `orders`.
fn pay(run: &Run<'_>, client: u64, orders: &Mutex<Vec<Order>>, is_saved: &AtomicBool) -> Result<()> {
    let mut random = Random(!run.seed ^ client);
    for serial in (0_u64..).take_while(|_| !is_saved.load(Ordering::SeqCst)) {
        // The large account pays often, so that it has transfers in flight, too.
        let account = payer(if random.below(4) == 0 { 0 } else { random.below(PAYERS) });
        let (to, accepts) = match random.below(20) {
            0 => {
                let mode = if random.below(2) == 0 { "refuse" } else { "accept" };
                command(run, FICKLE, &json!({"set_mode": {"mode": mode}}))?;
                continue;
            }
            1 => (PANICKING.to_owned(), Accepts::Never),
            2..=3 => (MISSING.to_owned(), Accepts::Never),
            4..=5 => (CLOSED.to_owned(), Accepts::Never),
            6..=10 => (FICKLE.to_owned(), Accepts::Sometimes),
            11..=14 => (payer(random.below(PAYERS)), Accepts::Always),
            _ => (HOT.to_owned(), Accepts::Always),
        };
        let (id, cents) = (format!("{client}-{serial}"), 1 + random.below(9) as i64);
        command(run, &account, &json!({"transfer": {"id": id, "to": to, "cents": cents}}))?;
        orders.lock().push(Order { id, account, cents, to: Some((to, accepts)) });
        if !run.is_over() {
            run.pause()?;
        }
    }
    Ok(())
}

/// Takes the backup. Returns the number of orders that were acknowledged before it began.
fn save_after_faults(run: &Run<'_>, orders: &Mutex<Vec<Order>>) -> Result<usize> {
    while !run.is_over() {
        run.pause()?;
    }
    // Let the clients finish their last pause.
    run.pause()?;
    let acknowledged = orders.lock().len();
    run.backup.save().map(|()| acknowledged)
}

/// Waits until all transfers have ended, and reads all statements.
fn read_books(run: &Run<'_>, client: &Client) -> Result<Books> {
    for (key, _) in accounts() {
        let mut effects = Value::Null;
        let is_empty = |list: &Value| list.as_array().is_some_and(Vec::is_empty);
        let ended = run.wait_until("all transfers have ended", || {
            effects = ask(client, Request::get(format!("{}/effects", path(&key))))?;
            Ok(is_empty(&effects["waiting"]))
        });
        ended.with_context(|| format!("{key} has the effects {effects}"))?;
        ensure!(is_empty(&effects["dead_letters"]), "{key} has dead letters: {effects}");
    }
    ensure!(ask(client, Request::get(path(MISSING)))?["active"] == false, "a credit has created an account");
    accounts()
        .map(|(key, _)| read_account(client, &key).map(|account| (key, account)))
        .collect::<Result<_>>()
        .map(Books)
}

fn read_account(client: &Client, key: &str) -> Result<Account> {
    let mut statement = Vec::new();
    loop {
        let query = json!({"statement": {"from": statement.len()}}).to_string();
        let answer = ask(client, Request::query(format!("{}/query", path(key)), query.as_bytes()))?["answer"].take();
        let (balance, page): (i64, Vec<(usize, Value)>) = serde_json::from_value(answer)?;
        if page.is_empty() {
            return Ok(Account { balance, statement });
        }
        for (number, json) in page {
            ensure!(number == statement.len(), "booking {} of {key} is missing", statement.len());
            statement.push(booking(&json).with_context(|| format!("booking {number} of {key} is damaged: {json}"))?);
        }
    }
}

fn booking(json: &Value) -> Option<Booking> {
    let (id, step) = (json["id"].as_str()?, &json["step"]);
    let step = match step.as_str() {
        Some("debit") => Step::Debit,
        Some("credit") => Step::Credit,
        Some("refund") => Step::Refund,
        _ if step["deposit"].as_str().is_some_and(|found| found == note(id)) => Step::Deposit,
        _ => Step::Confirmation(step["confirmation"].as_u64()? as usize),
    };
    Some(Booking { id: id.to_owned(), step, cents: json["cents"].as_i64()?, at_ms: json["at_ms"].as_u64()? })
}

fn ask(client: &Client, request: Request<'_>) -> Result<Value> {
    Ok(serde_json::from_slice(&client.send(&request.within(ANSWER_TIMEOUT), || false)?.body)?)
}

fn command(run: &Run<'_>, key: &str, command: &Value) -> Result<()> {
    run.command(&format!("{MODULE}/{key}"), command).map(drop)
}

fn path(key: &str) -> String {
    format!("/v1/agents/{QUOTA}/{MODULE}/{key}")
}
