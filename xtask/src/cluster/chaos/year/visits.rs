//! The load. In a *visit*, one user signs up, chats, reads or pays. Every request must get its expected answer, whatever
//! the operator does meanwhile.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use parking_lot::RwLock;
use serde_json::{from_value, json};

use super::{
    audit,
    listener::Listener,
    model::{Chat, Kind, Slot, Turn, User},
    plan::Plan,
    service::Service,
};
use crate::cluster::{chaos::health, client::Problem, random::Random};

/// Each user whose number is a multiple of this is online, and listens to the news.
pub const ONLINE_STEP: usize = 10;
/// Each user whose number is a multiple of this also listens to the first chat.
const CHAT_LISTENER_STEP: usize = 50;
/// A burst has this many times the usual clients.
pub const BURST_FACTOR: usize = 5;
/// The number of visits in a year, divided by the number of users.
const VISITS_PER_USER: usize = 8;
/// While the month needs more users, one in this many visits is a sign-up.
const VISITS_PER_SIGN_UP: u64 = 5;
/// The mean time between the starts of two visits of a client.
const INTERVAL: Duration = Duration::from_millis(200);
const MAX_CLIENTS: usize = 100;
const IMPORTED_TURNS: usize = 12;
const PAGE_TURNS: usize = 10;
/// No user can spend this many credits in a year.
const WELCOME_CREDITS: i64 = 1_000_000_000;

pub struct Visits<'a> {
    pub service: &'a Service,
    pub users: Vec<Slot>,
    /// The newest release whose features the users use. Each visit holds the read lock, so the write lock pauses them.
    pub features: RwLock<u64>,
    pub wanted_users: AtomicUsize,
    /// Set while the month waits only for its sign-ups, which then go first.
    pub is_late: AtomicBool,
    pub is_burst: AtomicBool,
    pub is_over: AtomicBool,
    /// The number of finished visits.
    pub count: AtomicUsize,
    begun_sign_ups: AtomicUsize,
    finished_sign_ups: AtomicUsize,
    clients: usize,
    seed: u64,
}

impl<'a> Visits<'a> {
    pub fn new(service: &'a Service, plan: &Plan) -> Self {
        let clients = (plan.users * VISITS_PER_USER) as f64 * INTERVAL.div_duration_f64(plan.time);
        Self {
            service,
            users: (0..plan.users).map(|_| Slot::default()).collect(),
            features: RwLock::new(1),
            wanted_users: AtomicUsize::new(0),
            is_late: AtomicBool::new(false),
            is_burst: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            count: AtomicUsize::new(0),
            begun_sign_ups: AtomicUsize::new(0),
            finished_sign_ups: AtomicUsize::new(0),
            clients: MAX_CLIENTS.min(clients.ceil() as usize),
            seed: plan.seed,
        }
    }

    pub fn signed_up(&self) -> usize {
        self.finished_sign_ups.load(Ordering::SeqCst)
    }

    /// Returns the visits per second outside the burst, if the service keeps up.
    pub fn usual_rate(&self) -> f64 {
        self.clients as f64 / INTERVAL.as_secs_f64()
    }

    /// Runs the clients until `is_over` is set.
    pub fn run(&self) {
        let mut seeds = Random(self.seed);
        thread::scope(|scope| {
            for number in 0..self.clients * BURST_FACTOR {
                let random = Random(seeds.below(u64::MAX));
                scope.spawn(move || self.service.finding.record(self.client(number, random)));
            }
        });
    }

    fn client(&self, number: usize, mut random: Random) -> Result<()> {
        let mut due = Instant::now();
        while !self.is_over.load(Ordering::SeqCst) {
            self.service.check()?;
            if number < self.clients || self.is_burst.load(Ordering::SeqCst) {
                let features = self.features.read();
                self.visit(*features, &mut random)?;
            }
            // A client that is late catches up by at most one interval.
            due = due.max(Instant::now() - INTERVAL) + INTERVAL * random.below(201) as u32 / 100;
            health::wait(due.saturating_duration_since(Instant::now()))?;
        }
        Ok(())
    }

    fn visit(&self, features: u64, random: &mut Random) -> Result<()> {
        let next = |begun| (begun < self.wanted_users.load(Ordering::SeqCst)).then_some(begun + 1);
        if (self.is_late.load(Ordering::SeqCst) || random.below(VISITS_PER_SIGN_UP) == 0)
            && let Ok(number) = self.begun_sign_ups.fetch_update(Ordering::SeqCst, Ordering::SeqCst, next)
        {
            let user = self.sign_up(number, random)?;
            *self.users[number].lock() = Some(user);
            self.finished_sign_ups.fetch_add(1, Ordering::SeqCst);
        } else {
            let Some(mut slot) = self.choose(random).try_lock() else { return Ok(()) };
            let Some(user) = slot.as_mut().filter(|user| !user.is_erased) else { return Ok(()) };
            self.act(user, features, random)?;
        }
        self.count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Chooses among the online users half of the time, and otherwise among all users.
    fn choose(&self, random: &mut Random) -> &Slot {
        let number = random.below(self.signed_up() as u64) as usize;
        &self.users[if random.below(2) == 0 { number - number % ONLINE_STEP } else { number }]
    }

    fn sign_up(&self, number: usize, random: &mut Random) -> Result<User> {
        let service = self.service;
        let mut user = User { name: format!("{:016x}", random.below(u64::MAX)), ..User::default() };
        user.key = from_value(service.command(&user.email_agent(), json!({"sign_up": {"name": user.name}}))?)?;
        service.wait_for_agent(&user.agent(), true)?;
        if number.is_multiple_of(ONLINE_STEP) {
            user.listener = Some(Listener::start(service, user.agent())?);
        }
        self.book(&mut user, WELCOME_CREDITS, "welcome")?;
        self.new_chat(&mut user, IMPORTED_TURNS, random)?;
        if number.is_multiple_of(CHAT_LISTENER_STEP) {
            user.chats[0].listener = Some(Listener::start(service, user.chats[0].agent())?);
        }
        Ok(user)
    }

    fn act(&self, user: &mut User, features: u64, random: &mut Random) -> Result<()> {
        let (service, chat) = (self.service, random.below(user.chats.len() as u64) as usize);
        let chat = &mut user.chats[chat];
        let turn = random.below(chat.turns.len() as u64) as usize;
        match random.below(100) {
            0..35 => {
                let question = Turn::new(Kind::Question, random);
                let length = service.command(&chat.agent(), json!({"say": {"text": question.text(), "context": 3}}))?;
                chat.append(&[question], from_value(length)?)?;
                user.bookings.push((-1, format!("answer in {}", chat.key)));
            }
            35..55 => self.transfer(user, random)?,
            55..60 => self.book(user, 1 + random.below(1_000) as i64, "purchase")?,
            60..62 => self.new_chat(user, 1, random)?,
            62..64 => {
                let again = service.command(&user.email_agent(), json!({"sign_up": {"name": "somebody else"}}));
                expect_refusal(again).context("a second sign-up with one address")?;
            }
            64..66 => {
                let reply = service.command(&user.agent(), json!({"transfer": {"to": user.key, "amount": u32::MAX}}));
                expect_refusal(reply).context("a transfer of more than the balance")?;
            }
            66..71 if features >= 2 => {
                user.paid_months += 1;
                let months = service.command(&user.agent(), json!({"subscribe": {}}))?;
                ensure!(months == user.paid_months, "{} has {months} months, not {}", user.agent(), user.paid_months);
                user.bookings.extend([(-10, "subscription".to_owned()), (3, "bonus".to_owned())]);
            }
            71..76 if features >= 3 => {
                service.command(&chat.agent(), json!({"star": {"number": turn}}))?;
                chat.turns[turn].stars += 1;
            }
            _ => {
                let numbers = turn..chat.turns.len().min(turn + PAGE_TURNS);
                audit::page(service, chat, &chat.turns, numbers).with_context(|| chat.agent())?;
            }
        }
        Ok(())
    }

    fn book(&self, user: &mut User, amount: i64, reason: &str) -> Result<()> {
        user.bookings.push((amount, reason.to_owned()));
        self.service.command(&user.agent(), json!({"book": {"amount": amount, "reason": reason}})).map(drop)
    }

    /// Opens a chat, and imports turns into it.
    fn new_chat(&self, user: &mut User, turns: usize, random: &mut Random) -> Result<()> {
        let key = from_value(self.service.command(&user.agent(), json!({"new_chat": {"title": "Tea"}}))?)?;
        let mut chat = Chat { key, ..Chat::default() };
        self.service.wait_for_agent(&chat.agent(), true)?;
        let turns = Vec::from_iter((0..turns).map(|_| Turn::new(Kind::Imported, random)));
        let texts = Vec::from_iter(turns.iter().map(Turn::text));
        chat.append(&turns, from_value(self.service.command(&chat.agent(), json!({"import": {"texts": texts}}))?)?)?;
        user.chats.push(chat);
        Ok(())
    }

    /// Pays another user. If the chosen user is busy, pays one who does not exist. That transfer must be refunded, like
    /// a transfer to an erased user.
    fn transfer(&self, user: &mut User, random: &mut Random) -> Result<()> {
        let amount = 1 + random.below(1_000) as i64;
        let mut slot = self.choose(random).try_lock();
        let receiver = slot.as_deref_mut().and_then(Option::as_mut);
        let to = receiver.as_ref().map_or_else(|| "nobody".to_owned(), |receiver| receiver.key.clone());
        match receiver.filter(|receiver| !receiver.is_erased) {
            Some(receiver) => receiver.bookings.push((amount, format!("from {}", user.key))),
            None => user.bookings.push((amount, format!("refund from {to}"))),
        }
        drop(slot);
        user.bookings.push((-amount, format!("to {to}")));
        self.service.command(&user.agent(), json!({"transfer": {"to": to, "amount": amount}})).map(drop)
    }
}

fn expect_refusal(reply: Result<serde_json::Value>) -> Result<()> {
    let error = reply.err().context("the command was not refused")?;
    if error.downcast_ref().and_then(Problem::refusal).is_some() { Ok(()) } else { Err(error) }
}
