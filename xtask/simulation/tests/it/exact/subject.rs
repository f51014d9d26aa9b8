//! The agent of the exact workload. It notes each event in a journal, so that the model can replay the events in their
//! real order. Each command has an id. Its timer or call has `id + ARRIVAL`, and the answer to a call `id + ANSWER`.

use std::time::Duration;

use raft_kv::fingerprint;
use testkit::Random;

pub use self::agent::{Action, Digest, Reply, Subject, SubjectHandle, View};

pub const SINK: &str = "deliveries";
/// A declared timer that repeats quickly. Its sink has the same name, and no node has that sink.
pub const BEAT: &str = "beat";
/// A cron timer that is due in another season.
pub const YEARLY: &str = "yearly";
/// No run lasts this long.
pub const HOUR: Duration = Duration::from_secs(3_600);

pub const ARRIVAL: u64 = 1;
pub const ANSWER: u64 = 2;
/// Replaces [`ANSWER`] if the target refuses the call.
pub const REFUSAL: u64 = 3;
/// Replaces [`ANSWER`] if the target must exist, but does not.
pub const NOT_FOUND: u64 = 4;
pub const IDS_PER_COMMAND: u64 = 5;

/// Keeps the ids and secrets of different pairs and agents apart.
pub const NUMBERS_PER_AGENT: u64 = 1_000_000;

const SECRET_BEGINS: &str = "<secret ";

/// Returns a text of about this size that contains the secret. Commands carry only the secret's number, so that an old
/// command can be repeated after an erasure.
pub fn text(secret: u64, seed: u64, bytes: u64) -> String {
    format!("{SECRET_BEGINS}{secret}>{}", format!("{:016x}", Random(seed).number()).repeat(bytes as usize / 16))
}

pub fn secrets_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    // Most of a log file consists of zeros.
    let bytes = bytes.chunks(4_096).filter(|page| *page != [0; 4_096]).collect::<Vec<_>>().concat();
    let text = String::from_utf8_lossy(&bytes);
    let secrets = text.split(SECRET_BEGINS).skip(1).filter_map(|rest| rest.split_once('>')?.0.parse().ok());
    secrets.collect::<Vec<_>>().into_iter()
}

pub fn hash(text: &str) -> u64 {
    fingerprint(text.as_bytes())
}

/// Summarizes rows. Each is given as its key and the hash of its text.
pub fn digest(rows: impl Iterator<Item = (u64, u64)>) -> Digest {
    let add = |Digest { rows, hash }, (key, text)| Digest { rows: rows + 1, hash: mixed(mixed(hash, key), text) };
    rows.fold(Digest { rows: 0, hash: 0 }, add)
}

pub fn mixed(hash: u64, number: u64) -> u64 {
    Random(hash.rotate_left(17) ^ number).number()
}

pub fn is_refused(call: u64) -> bool {
    (call / IDS_PER_COMMAND).is_multiple_of(3)
}

#[dist_agent::agent("subject", tells = u64)]
mod agent {
    use std::time::Duration;

    use dist_agent::{Context, Failure, List, Map};

    use super::{
        ANSWER, ARRIVAL, BEAT, HOUR, NOT_FOUND, NUMBERS_PER_AGENT, REFUSAL, SINK, YEARLY, digest, hash, is_refused,
        mixed, text,
    };

    #[derive(Default)]
    pub struct Subject {
        /// A hash of the journal.
        pub stamp: u64,
        pair: u64,
        note: String,
        journal: List<u64>,
        items: List<String>,
        entries: Map<u64, String>,
    }

    pub enum Action {
        Note {
            bytes: u64,
        },
        Push {
            count: u64,
            bytes: u64,
        },
        Remove {
            number: u64,
        },
        KeepLast {
            count: u64,
        },
        Clear,
        Put {
            key: u64,
            bytes: u64,
        },
        Delete {
            key: u64,
        },
        /// Sets a timer that fires soon.
        Remind {
            after_ms: u64,
        },
        /// Sets a timer that never fires, or cancels it if it is set.
        Toggle {
            name: String,
        },
        /// Declares the timer `BEAT`.
        Declare,
        Call {
            to: String,
            if_exists: bool,
        },
        Deliver,
        /// Does a bit of everything, and then returns an error.
        Fail,
        End,
        Erase,
        /// Removes all secrets from the state and the rows, and forgets.
        Forget,
        /// Calls the other agent, and ends or erases itself before the answer.
        Leave {
            to: String,
            erases: bool,
        },
        /// Like `Remind`, but the timer also makes a delivery.
        DeliverLater {
            after_ms: u64,
        },
    }

    pub struct Reply {
        pub stamp: u64,
        /// An erasure must remove remembered replies, too.
        pub secret: String,
    }

    pub struct Digest {
        pub rows: u64,
        pub hash: u64,
    }

    pub struct View {
        pub stamp: u64,
        pub note: u64,
        pub items: Digest,
        pub next_number: u64,
        pub entries: Digest,
        pub timers: Vec<String>,
    }

    impl Subject {
        pub fn act(&mut self, cx: &mut Context<Self>, id: u64, secret: u64, action: Action) -> Result<Reply, ()> {
            self.arrive(id);
            cx.tell(id);
            match action {
                Action::Note { bytes } => self.note = text(secret, id, bytes),
                Action::Push { count, bytes } => self.items.extend((0..count).map(|at| text(secret, id + at, bytes))),
                Action::Remove { number } => drop(self.items.remove(number)),
                Action::KeepLast { count } => self.items.keep_last(count),
                Action::Clear => self.items.clear(),
                Action::Put { key, bytes } => self.entries.put(key, text(secret, id, bytes)),
                Action::Delete { key } => drop(self.entries.remove(&key)),
                Action::Remind { after_ms } => {
                    cx.timer((id + ARRIVAL).to_string()).after(Duration::from_millis(after_ms)).arrive(id + ARRIVAL);
                }
                Action::Toggle { name } => {
                    if !cx.timer(&name).cancel() {
                        match name == YEARLY {
                            true => cx.timer(name).cron("0 3 1 7 *", "Europe/Berlin").arrive(id + ARRIVAL),
                            false => cx.timer(name).after(HOUR).arrive(id + ARRIVAL),
                        }
                    }
                }
                Action::Declare => cx.timer(BEAT).declared().every(Duration::from_millis(500)).beat(),
                Action::Call { to, if_exists } => {
                    let call = cx.to::<Self>(&to).receive(id + ARRIVAL);
                    let call = if if_exists { call.if_exists() } else { call };
                    call.then(|me| me.arrive(id + ANSWER)).or_else(|me| me.failed(id));
                }
                Action::Deliver => cx.deliver(SINK, id.to_le_bytes()),
                Action::Fail => {
                    self.items.push(text(secret, id, 0));
                    cx.timer("failed").after(Duration::ZERO).arrive(id + ARRIVAL);
                    return Err(());
                }
                Action::End => cx.end(),
                Action::Erase => cx.erase(),
                Action::Leave { to, erases } => {
                    cx.to::<Self>(&to)
                        .receive(id + ARRIVAL)
                        .then(|me| me.arrive(id + ANSWER))
                        .or_else(|me| me.failed(id));
                    if erases { cx.erase() } else { cx.end() }
                }
                Action::DeliverLater { after_ms } => {
                    cx.timer((id + ARRIVAL).to_string()).after(Duration::from_millis(after_ms)).deliver(id + ARRIVAL);
                }
                Action::Forget => {
                    self.note.clear();
                    self.items.clear();
                    self.entries.clear();
                    cx.forget();
                }
            }
            Ok(Reply { stamp: self.stamp, secret: text(secret, id, 0) })
        }

        #[internal]
        pub fn arrive(&mut self, event: u64) {
            self.pair = event / NUMBERS_PER_AGENT;
            self.journal.push(event);
            self.stamp = mixed(self.stamp, event);
        }

        pub fn failed(&mut self, call: u64, #[reason] why: Failure<u64>) {
            self.arrive(match why {
                Failure::Refused(event) if event == call + ARRIVAL => call + REFUSAL,
                Failure::NotFound => call + NOT_FOUND,
                other => panic!("the call {call} has failed with {other:?}"),
            });
        }

        #[internal]
        pub fn beat(&mut self, cx: &mut Context<Self>) {
            cx.deliver(BEAT, self.note.clone());
        }

        pub fn receive(&mut self, call: u64) -> Result<(), u64> {
            self.arrive(call);
            if is_refused(call) { Err(call) } else { Ok(()) }
        }

        #[internal]
        pub fn deliver(&mut self, cx: &mut Context<Self>, event: u64) {
            self.arrive(event);
            cx.deliver(SINK, event.to_le_bytes());
        }

        /// One label changes often, one has the secret, and one depends on a row.
        pub fn labels(&self) -> Vec<(u64, String)> {
            let mut texts = vec![(self.stamp % 3).to_string(), self.note.chars().take(20).collect()];
            texts.extend(self.entries.contains_key(&0_u64).then(|| "has entry 0".to_owned()));
            texts.into_iter().map(|label| (self.pair, label)).collect()
        }

        #[index(each)]
        fn by_label(&self) -> Vec<(u64, String)> {
            self.labels()
        }

        pub fn view(&self, cx: &Context<Self>) -> (Vec<u64>, View) {
            let mut timers = Vec::from_iter(cx.timers().map(|(name, _)| name));
            timers.sort();
            let mut view = View {
                stamp: self.stamp,
                note: hash(&self.note),
                items: digest(self.items.range(..).map(|(number, text)| (number, hash(&text)))),
                next_number: self.items.next_number(),
                entries: digest(self.entries.iter().map(|(key, text)| (key, hash(&text)))),
                timers,
            };
            // The model checks these lengths. An assertion here would also fail for a scan that has met a flipped bit,
            // although the replica discards that answer.
            (view.items.rows, view.entries.rows) = (self.items.len(), self.entries.len());
            (self.journal.iter().collect(), view)
        }
    }
}
