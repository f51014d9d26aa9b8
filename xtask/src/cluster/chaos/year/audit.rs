//! Compares users with the model: each booking, the balance, each turn, and each message that a listener has received.

use std::{fmt, ops::Range, sync::atomic::Ordering};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    listener::Listener,
    model::{Chat, Kind, Slot, Turn, User},
    service::Service,
};
use crate::cluster::table::grouped;

/// The number of rows in a full page of the queries `statement` and `chats`.
const PAGE_ROWS: usize = 20;
const PAGE_TURNS: usize = 200;
const USERS_PER_PROGRESS_LINE: usize = 10_000;

/// The data that an audit has found correct.
#[derive(Default)]
pub struct Totals {
    users: usize,
    pub agents: usize,
    bookings: usize,
    turns: usize,
    listeners: usize,
    messages: usize,
    reconnects: usize,
}

pub fn users<'a>(service: &Service, slots: impl Iterator<Item = &'a Slot> + Send) -> Result<Totals> {
    let totals = Mutex::new(Totals::default());
    service.in_parallel(slots, |slot| {
        let Some(one) = &*slot.lock() else { return Ok(()) };
        user(service, one)?;
        if !one.is_erased {
            totals.lock().add(one);
        }
        Ok(())
    })?;
    Ok(totals.into_inner())
}

/// Waits until the user's data equals the model.
pub fn user(service: &Service, user: &User) -> Result<()> {
    if user.is_erased {
        return user.agents().iter().try_for_each(|agent| service.wait_for_agent(agent, false));
    }
    for chat in &user.chats {
        service.eventually(|| conversation(service, chat)).with_context(|| chat.agent())?;
    }
    service.eventually(|| money(service, user)).and_then(|()| profile(service, user)).with_context(|| user.agent())
}

fn money(service: &Service, user: &User) -> Result<()> {
    let booking = |row: &Value| (row["amount"].as_i64().unwrap_or_default(), text(&row["reason"]));
    let bookings = Vec::from_iter(rows(service, user, "statement")?.iter().map(booking));
    same("sorted bookings", &sorted(&bookings), &sorted(&user.bookings))?;
    // The order of the stored bookings determines the news.
    let (mut balance, mut news) = (0, Vec::new());
    for (amount, reason) in &bookings {
        balance += amount;
        news.push(json!({"balance": balance}));
        news.extend(reason.strip_prefix("answer in ").map(|chat| json!({"chat": chat})));
    }
    let found = service.query(&user.agent(), json!({"balance": {}}))?;
    ensure!(found == balance, "the balance is {found} instead of {balance}");
    user.listener.iter().try_for_each(|listener| same("received news", &messages(listener)?, &news))
}

fn profile(service: &Service, user: &User) -> Result<()> {
    let listed = sorted(rows(service, user, "chats")?.iter().map(|chat| text(&chat["key"])));
    same("chats", &listed, &sorted(user.chats.iter().map(|chat| chat.key.clone())))?;
    let owner = service.query(&user.email_agent(), json!({"user": {}}))?;
    ensure!(owner == user.key, "the email address belongs to {owner}");
    let stored = service.describe(&user.agent())?;
    ensure!(stored["next_timeout"].is_string(), "the timers for mails are lost: {stored}");
    if service.release.load(Ordering::SeqCst) >= 2 {
        let found = service.query(&user.agent(), json!({"profile": {}}))?;
        let expected = json!([user.name, user.paid_months]);
        ensure!(found == expected, "the profile is {found} instead of {expected}");
    }
    Ok(())
}

fn conversation(service: &Service, chat: &Chat) -> Result<()> {
    let turns = Vec::from_iter(chat.turns.iter().chain(&chat.answers).copied());
    for first in (0..turns.len()).step_by(PAGE_TURNS) {
        let length = page(service, chat, &turns, first..turns.len().min(first + PAGE_TURNS))?;
        ensure!(length == turns.len(), "there are {length} turns instead of {}", turns.len());
    }
    let Some(listener) = &chat.listener else { return Ok(()) };
    let received = Vec::from_iter(messages(listener)?.iter().map(|turn| text(&turn["text"])));
    let sent = turns.iter().filter(|turn| turn.kind != Kind::Imported).map(Turn::text);
    same("received turns", &received, &Vec::from_iter(sent))
}

/// Reads the turns with these numbers, and compares them with `turns`. Returns the length of the stored chat.
pub fn page(service: &Service, chat: &Chat, turns: &[Turn], numbers: Range<usize>) -> Result<usize> {
    let answer = service.query(&chat.agent(), json!({"turns": {"before": numbers.end, "limit": numbers.len()}}))?;
    let (length, rows): (usize, Vec<(usize, Value)>) = serde_json::from_value(answer)?;
    let found = rows.iter().rev().map(|(number, turn)| {
        (*number, turn["is_model"] == true, turn["stars"].as_u64().unwrap_or(0), text(&turn["text"]))
    });
    let expected = numbers.map(|at| (at, turns[at].kind == Kind::Answer, turns[at].stars, turns[at].text()));
    same("turns of a page", &Vec::from_iter(found), &Vec::from_iter(expected))?;
    Ok(length)
}

/// Reads all pages of a user's query. Returns the rows, the oldest first.
fn rows(service: &Service, user: &User, query: &str) -> Result<Vec<Value>> {
    let mut rows: Vec<(u64, Value)> = Vec::new();
    loop {
        let before = rows.last().map(|(number, _)| *number);
        let page: Vec<_> = serde_json::from_value(service.query(&user.agent(), json!({query: {"before": before}}))?)?;
        let is_last = page.len() < PAGE_ROWS;
        rows.extend(page);
        if is_last {
            return Ok(rows.into_iter().rev().map(|(_, row)| row).collect());
        }
    }
}

fn messages(listener: &Listener) -> serde_json::Result<Vec<Value>> {
    listener.stream.lock().messages.iter().map(|message| serde_json::from_str(message)).collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn sorted<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort();
    items
}

/// Fails with the first difference.
fn same<T: PartialEq + fmt::Debug>(what: &str, found: &[T], expected: &[T]) -> Result<()> {
    let (has, needs) = (found.len(), expected.len());
    let Some(at) = (0..has.max(needs)).find(|at| found.get(*at) != expected.get(*at)) else { return Ok(()) };
    let [found, expected] = [found, expected].map(|all| all.get(at).map_or("nothing".into(), |one| format!("{one:?}")));
    bail!("the {what} have {found:.100} instead of {expected:.100} at index {at} ({has} found, {needs} expected)")
}

impl Totals {
    fn add(&mut self, user: &User) {
        self.users += 1;
        self.agents += user.agents().len();
        self.bookings += user.bookings.len();
        self.turns += user.chats.iter().map(|chat| chat.turns.len() + chat.answers.len()).sum::<usize>();
        for stream in user.listeners().map(|listener| listener.stream.lock()) {
            self.listeners += 1;
            self.messages += stream.messages.len();
            self.reconnects += stream.reconnects;
        }
        if self.users.is_multiple_of(USERS_PER_PROGRESS_LINE) {
            println!("             {} users are correct", grouped(self.users as u64));
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [self.users, self.bookings, self.turns, self.listeners, self.messages, self.reconnects];
        let [users, bookings, turns, listeners, messages, reconnects] = counts.map(|count| grouped(count as u64));
        write!(
            f,
            "{users} users have exactly their {bookings} bookings and {turns} turns; {listeners} listeners got \
             {messages} messages once and in order, across {reconnects} reconnects"
        )
    }
}
