//! The module (agent type) `schedule`: named timers that send a JSON *note* to listeners, and optionally to a sink.

pub(crate) use self::timers::Schedule;

#[crate::agent("schedule", tells = Fired)]
mod timers {
    use std::time::Duration;

    use dist_agent_core::agent::module::BuiltIn;
    #[foreign]
    use serde_json::Value;

    use crate::{Agent, Context, List, LogTime};

    const MAX_NOTE_BYTES: usize = 64 << 10;
    const MIN_PERIOD_MS: u64 = 1_000;
    /// The number of notes without a sink that are kept after they have fired.
    const KEPT_NOTES: u64 = 1_000;
    /// The number of notes in one answer, which must fit into a message between nodes.
    const PAGE_NOTES: usize = 32;
    const MAX_LISTED_TIMERS: usize = 1_000;

    #[derive(Default)]
    pub struct Schedule {
        fired: List<Fired>,
    }

    pub struct Fired {
        name: String,
        at_ms: LogTime,
        note: Value,
    }

    pub struct Pending {
        name: String,
        at_ms: LogTime,
    }

    impl Schedule {
        /// Sets or replaces a timer, and returns when it is due, in ms since 1970. It fires after `after_ms` or at
        /// `at_ms`, and then every `every_ms`. Each time, `note` goes to the listeners, and to the HTTP sink `sink`.
        #[allow(clippy::too_many_arguments, reason = "they are the fields of the JSON")]
        pub fn set(
            &mut self,
            cx: &mut Context<Self>,
            #[schemars(example = &"reminder")] name: String,
            #[schemars(example = 60_000)] after_ms: Option<u64>,
            at_ms: Option<LogTime>,
            every_ms: Option<u64>,
            sink: Option<String>,
            #[serde(default)] note: Value,
        ) -> Result<LogTime, String> {
            let first = match (at_ms, after_ms, every_ms) {
                (_, _, Some(period @ ..MIN_PERIOD_MS)) => {
                    return Err(format!("every_ms is {period}: use at least {MIN_PERIOD_MS}"));
                }
                (Some(_), Some(_), _) => return Err("at_ms and after_ms are both set: leave one out".to_owned()),
                (Some(time), ..) => time,
                (_, Some(delay), _) | (_, _, Some(delay)) => cx.now().saturating_add(Duration::from_millis(delay)),
                _ => return Err("the timer has no time: set after_ms, at_ms or every_ms".to_owned()),
            };
            let bytes = note.to_string().len();
            if bytes > MAX_NOTE_BYTES {
                return Err(format!(
                    "a note may have {MAX_NOTE_BYTES} bytes, but this one has {bytes}: send a key instead"
                ));
            }
            match every_ms.map(Duration::from_millis) {
                Some(period) => cx.timer(&name).every_from(first, period).fire(name, sink, note),
                None => cx.timer(&name).at(first).fire(name, sink, note),
            }
            Ok(first)
        }

        /// Cancels a timer, and returns whether it was set.
        pub fn cancel(&mut self, cx: &mut Context<Self>, name: String) -> bool {
            let was_set = cx.timer(name).cancel();
            self.end_if_empty(cx);
            was_set
        }

        /// Returns up to 1,000 timers, the earliest first.
        pub fn pending(&self, cx: &Context<Self>) -> Vec<Pending> {
            cx.timers().take(MAX_LISTED_TIMERS).map(|(name, at_ms)| Pending { name, at_ms }).collect()
        }

        /// Returns up to 32 of the last 1,000 notes without a sink, each with its number, from the number `from` on.
        pub fn fired(&self, #[serde(default)] from: u64) -> Vec<(u64, Fired)> {
            self.fired.range(from..).take(PAGE_NOTES).collect()
        }

        #[internal]
        pub fn fire(&mut self, cx: &mut Context<Self>, name: String, sink: Option<String>, note: Value) {
            let fired = Fired { name, at_ms: cx.now(), note };
            match sink {
                Some(sink) => cx.deliver(&sink, fired.note.to_string()),
                None => self.fired.extend([fired.clone()]),
            }
            self.fired.keep_last(KEPT_NOTES);
            cx.tell(fired);
            self.end_if_empty(cx);
        }

        fn end_if_empty(&self, cx: &mut Context<Self>) {
            if self.fired.is_empty() && cx.timers().next().is_none() {
                cx.end();
            }
        }
    }

    impl Agent for Schedule {
        const BUILT_IN: BuiltIn<Self> = BuiltIn {
            named_sinks: |command| match command {
                ScheduleCommand::Set { sink, .. } | ScheduleCommand::Fire { sink, .. } => {
                    Vec::from_iter(sink.as_deref())
                }
                _ => Vec::new(),
            },
            invalid_command: |reply| if let ScheduleReply::__SetRefused(reason) = reply { Some(reason) } else { None },
            ..BuiltIn::NONE
        };
    }
}
