//! The module (agent type) `schedule`: named timers that send a JSON *note* to listeners, and optionally to a sink.

pub(crate) use self::timers::Schedule;

#[crate::agent("schedule", tells = Fired)]
mod timers {
    use std::time::Duration;

    use dist_agent_core::agent::module::BuiltIn;

    use crate::{Agent, Context, List, LogTime};
    #[foreign]
    use dist_agent_json::flat::FlatJson;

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
        note: FlatJson,
    }

    pub struct Pending {
        name: String,
        at_ms: LogTime,
    }

    impl Schedule {
        /// Sets or replaces a timer, and returns when it is due, in ms since 1970. It fires after `after_ms` or at
        /// `at_ms`, and then every `every_ms`. Each time, `note` goes to the listeners, and to the HTTP sink `sink`.
        /// An unchanged repeating timer keeps its times. With `declared`, any unchanged timer does, past times do not
        /// fire, and periods are skipped while the last note waits for the sink.
        /// Instead of these times, you can give `cron`, such as `0 3 * * *`, and `time_zone`, such as `Europe/Berlin`.
        #[allow(clippy::too_many_arguments, reason = "they are the fields of the JSON")]
        pub fn set(
            &mut self,
            cx: &mut Context<Self>,
            #[schemars(example = &"reminder")] name: String,
            #[schemars(example = 60_000)] after_ms: Option<u64>,
            at_ms: Option<LogTime>,
            every_ms: Option<u64>,
            sink: Option<String>,
            #[serde(default)] note: FlatJson,
            #[since(2)] declared: bool,
            #[since(2)] cron: Option<String>,
            #[since(2)] time_zone: Option<String>,
        ) -> Result<LogTime, String> {
            at_ms.map_or(Ok(()), |time| check_unit(time.as_millis()))?;
            let bytes = note.to_string().len();
            if bytes > MAX_NOTE_BYTES {
                return Err(format!(
                    "a note may have {MAX_NOTE_BYTES} bytes, but this one has {bytes}: send a key instead"
                ));
            }
            let timer = if declared { cx.timer(&name).declared() } else { cx.timer(&name) };
            if cron.is_some() || time_zone.is_some() {
                let Some((cron, zone)) = cron.zip(time_zone) else {
                    return Err("set both cron and time_zone, such as \"0 3 * * *\" and \"UTC\"".to_owned());
                };
                if at_ms.is_some() || after_ms.is_some() || every_ms.is_some() {
                    return Err("cron is set together with after_ms, at_ms or every_ms: leave those out".to_owned());
                }
                timer.cron(&cron, &zone).fire(name.clone(), sink, note);
                return Ok(cx.timer(name).due().expect("a cron timer always has a next time"));
            }
            let first = match (at_ms, after_ms, every_ms) {
                (_, _, Some(period @ ..MIN_PERIOD_MS)) => {
                    return Err(format!("every_ms is {period}: use at least {MIN_PERIOD_MS}"));
                }
                (Some(_), Some(_), _) => return Err("at_ms and after_ms are both set: leave one out".to_owned()),
                (Some(time), ..) => time,
                (_, Some(delay), _) | (_, _, Some(delay)) => cx.now().saturating_add(Duration::from_millis(delay)),
                _ => return Err("the timer has no time: set after_ms, at_ms, every_ms or cron".to_owned()),
            };
            let call = match (every_ms.map(Duration::from_millis), at_ms) {
                (Some(period), None) if timer.period() == Some(period) || (declared && timer.due().is_some()) => {
                    timer.every(period)
                }
                (Some(period), _) => timer.every_from(first, period),
                (None, None) => timer.after(first - cx.now()),
                (None, Some(time)) => timer.at(time),
            };
            call.fire(name.clone(), sink, note);
            self.end_if_empty(cx);
            Ok(cx.timer(name).due().unwrap_or(first))
        }

        /// Cancels a timer, and returns whether it was set. If it was `declared`, its undelivered note is dropped.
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
        pub fn fire(&mut self, cx: &mut Context<Self>, name: String, sink: Option<String>, note: FlatJson) {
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

    fn check_unit(at_ms: u64) -> Result<(), String> {
        dist_agent_core::selecting::time::wrong_unit(at_ms).map_or(Ok(()), |(unit, remedy)| {
            Err(format!(
                "at_ms is {at_ms}, which is a time in {unit}, but must be in milliseconds since 1970: {remedy}"
            ))
        })
    }

    impl Agent for Schedule {
        const BUILT_IN: BuiltIn<Self> = BuiltIn {
            raises_commands: true,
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

#[cfg(test)]
mod tests;
