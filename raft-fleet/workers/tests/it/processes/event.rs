//! The events that the node processes print, one per line. The test keeps the printed lines even if it kills the
//! process.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The prefix of each event and answer. It distinguishes them from the test harness's lines on the same output.
const MARK: &str = "@ ";

/// An event on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// An instance of a worker starts to run. `name` is the number in the worker's name, and `token` is the instance's
    /// fencing token. For a session, `token` is the time at which the session was attached.
    Runs { name: u32, token: u64 },
    /// The instance has stopped running.
    Stops { name: u32, token: u64 },
    /// The worker writes to a simulated shared store.
    Writes { name: u32, token: u64 },
    /// A worker takes a message from its inbox.
    Takes { name: u32, token: u64, call: Call },
    /// A caller gets the outcome of its message to the worker `name`.
    Returns { name: u32, call: Call, outcome: Outcome },
    /// No worker has handled the message, although its sender got `Ok`.
    Lost { call: Call },
    /// The process has ended, and so have all its workers. The test adds this event.
    Dies,
}

/// The id of a message. Each caller numbers its messages in one sequence, across all recipients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Call {
    pub caller: u64,
    pub number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Answered,
    /// The message is in the inbox of a worker.
    Delivered,
    NotHappened,
    Unknown,
}

/// One line of a process's output.
#[derive(Debug, PartialEq, Eq)]
pub enum Line {
    /// An event, and when it happened.
    Event(Duration, Event),
    /// The answer to the last command.
    Answer(String),
}

/// Returns the time of the system's monotonic clock, which all processes share.
pub fn now() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32)
}

/// Prints an event as one whole line.
pub fn emit(event: Event) {
    println!("{MARK}{} {event}", now().as_micros());
}

/// Answers a command.
pub fn answer(text: &str) {
    println!("{MARK}done {text}");
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Runs { name, token } => write!(f, "runs {name} {token}"),
            Self::Stops { name, token } => write!(f, "stops {name} {token}"),
            Self::Writes { name, token } => write!(f, "writes {name} {token}"),
            Self::Takes { name, token, call } => write!(f, "takes {name} {token} {} {}", call.caller, call.number),
            Self::Returns { name, call, outcome } => {
                write!(f, "returns {name} {outcome:?} {} {}", call.caller, call.number)
            }
            Self::Lost { call } => write!(f, "lost {} {}", call.caller, call.number),
            Self::Dies => f.write_str("dies"),
        }
    }
}

impl FromStr for Outcome {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let all = [Self::Answered, Self::Delivered, Self::NotHappened, Self::Unknown];
        all.into_iter().find(|outcome| format!("{outcome:?}") == text).ok_or(())
    }
}

impl Line {
    /// Parses a line of output. Returns `None` for other lines, such as those of the test harness.
    pub fn parse(line: &str) -> Option<Line> {
        let (_, line) = line.split_once(MARK)?;
        if let Some(text) = line.strip_prefix("done") {
            return Some(Line::Answer(text.trim().to_owned()));
        }
        let (at, line) = line.split_once(' ')?;
        let (what, rest) = line.split_once(' ')?;
        let mut words = rest.split(' ');
        let mut number = || words.next()?.parse::<u64>().ok();
        let event = match what {
            "runs" | "stops" | "writes" | "takes" => {
                let (name, token) = (u32::try_from(number()?).ok()?, number()?);
                match what {
                    "runs" => Event::Runs { name, token },
                    "stops" => Event::Stops { name, token },
                    "writes" => Event::Writes { name, token },
                    _ => Event::Takes { name, token, call: Call { caller: number()?, number: number()? } },
                }
            }
            "returns" => {
                let (name, outcome) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
                let mut number = || words.next()?.parse::<u64>().ok();
                Event::Returns { name, outcome, call: Call { caller: number()?, number: number()? } }
            }
            "lost" => Event::Lost { call: Call { caller: number()?, number: number()? } },
            _ => return None,
        };
        Some(Line::Event(Duration::from_micros(at.parse().ok()?), event))
    }
}

#[test]
fn a_line_is_read_as_it_was_written() {
    let (name, token, call) = (7, 1 << 40, Call { caller: 3, number: 9 });
    let events = [
        Event::Runs { name, token },
        Event::Stops { name, token },
        Event::Writes { name, token },
        Event::Takes { name, token, call },
        Event::Returns { name, call, outcome: Outcome::NotHappened },
        Event::Lost { call },
    ];
    for event in events {
        assert_eq!(
            Line::parse(&format!("test node ... {MARK}5 {event}")),
            Some(Line::Event(Duration::from_micros(5), event))
        );
    }
    assert_eq!(Line::parse("@ done"), Some(Line::Answer(String::new())));
    assert_eq!((Line::parse("running 1 test"), Line::parse("@ 5 runs x")), (None, None));
}
