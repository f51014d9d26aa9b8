//! The value of the recorded logs. It uses every feature of a shard. Its formats and its behaviour must never change.

use rafted_value::{Context, LogTime};

use crate::{
    Collection, Extension, History, HistoryEntry, KeyedValue, Label, Next, Outcome, Recorder, RowChanges, Rows,
};

rafted_value::messages! {
    #[derive(Default)]
    pub struct Item { pub text: String, due: Option<u64>, pub rows: Rows, side: Rows, draft: Option<Rows> }

    pub enum Change {
        Write { text: String, due: Option<u64> },
        Remove,
        Look,
        Refuse,
        Fail,
        /// Adds a row, or deletes it if it exists.
        Toggle { row: u8, is_side: bool },
        ClearRows,
        /// Copies the rows to a draft, or replaces them with the existing draft.
        Draft,
        Restore(Rows),
        Erase,
        /// The result of a decision, which was based on the text `seen`.
        Decided { seen: String, text: String, rows: Option<RowChanges> },
    }
}

impl Item {
    fn run(context: &Context<'_>, current: Option<&Self>, key: &str, change: Change) -> Outcome<Self, String> {
        let mut next = current.cloned().unwrap_or_default();
        match change {
            Change::Write { text, due } => (next.text, next.due) = (text, due),
            Change::Remove | Change::Erase => return Outcome::remove(next.text).with_load(3),
            Change::Look => return Outcome::keep(next.text),
            Change::Refuse => return Outcome::refuse(next.text),
            Change::Fail => return Outcome::keep("failed".into()),
            Change::Toggle { row, is_side } => {
                toggle(context, key, if is_side { &mut next.side } else { &mut next.rows }, row);
            }
            Change::ClearRows => next.rows.store(context, "rows", Collection::default()).unwrap(),
            Change::Draft => match next.draft.take() {
                Some(draft) => next.rows = draft,
                None => {
                    let draft = next.draft.insert(next.rows.draft(context));
                    draft.fill(context, &next.rows.page(context, key, &[], usize::MAX).0);
                }
            },
            Change::Restore(saved) => next.rows = saved.restored(context, key).unwrap_or_default(),
            Change::Decided { seen, .. } if seen != next.text => return Outcome::refuse(next.text),
            Change::Decided { text, rows, .. } => {
                (next.text, next.due, next.rows) = (text, None, rows.into_iter().fold(next.rows, Rows::with));
            }
        }
        let reply = format!("wrote {}", next.text);
        Outcome::set(next, reply)
    }
}

pub fn toggle(context: &Context<'_>, key: &str, rows: &mut Rows, row: u8) {
    let mut collection = rows.open(context, key, "rows");
    if collection.remove(&[row]).is_none() {
        collection.put(&[row], b"row").unwrap();
    }
    rows.store(context, "rows", collection).unwrap();
}

/// An entry has the next text. With the text `heavy`, it counts as large, so that few of them reach a shard's limits.
fn record(next: &Next<Item>, recorder: &mut Recorder) {
    let text = match next {
        Next::Keep => return,
        Next::Set(item) => &item.text,
        Next::Remove => "removed",
    };
    let weight = if text == "heavy" { 300_000 } else { 10 };
    recorder.entry = recorder.earliest.map(|_| HistoryEntry { bytes: format!("{text},").into(), weight });
}

impl KeyedValue for Item {
    const NAME: &'static str = "item";
    const PARKS: bool = true;
    const EXTENSION: Extension<Self> = Extension {
        is_failure: Self::is_failure,
        side_rows: Self::side_rows,
        side_rows_mut: Self::side_rows_mut,
        draft_rows: Self::draft_rows,
        draft_rows_mut: Self::draft_rows_mut,
        history_group: Self::history_group,
        recorded_command: Self::recorded_command,
        recorded_timeout: Self::recorded_timeout,
        removal_entry: Self::removal_entry,
        read_history: Self::read_history,
        label: Self::label,
        expires_since: Some(1),
        ..Extension::NONE
    };
    type Command = Change;
    type Reply = String;
    type Query = ();
    type Answer = String;

    fn command(_: Option<&Self>, _: &str, _: Change) -> Outcome<Self, String> {
        unreachable!("shards call `recorded_command`")
    }

    fn query(&self, _: &str, (): ()) -> String {
        unreachable!("shards call `query_in`")
    }

    fn query_in(&self, context: &Context<'_>, key: &str, (): ()) -> String {
        let [rows, side] = [&self.rows, &self.side].map(|rows| {
            let collection = rows.open(context, key, "rows");
            String::from_iter((0..8).filter(|row| collection.get(&[*row]).is_some()).map(|row| format!(" {row}")))
        });
        format!("{}; rows{rows}; side{side}", self.text)
    }

    fn size(&self) -> u64 {
        self.text.len() as u64
    }

    fn rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }

    fn deadline(&self) -> Option<LogTime> {
        self.due.map(LogTime::from_millis)
    }

    fn account(key: &str) -> Option<&str> {
        key.get(..1)
    }
}

impl Item {
    fn is_failure(reply: &String) -> bool {
        reply == "failed"
    }

    fn side_rows(&self) -> Option<&Rows> {
        Some(&self.side)
    }

    fn side_rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.side)
    }

    fn draft_rows(&self) -> Option<&Rows> {
        self.draft.as_ref()
    }

    fn draft_rows_mut(&mut self) -> Option<&mut Rows> {
        self.draft.as_mut()
    }

    fn history_group(key: &str) -> Option<&str> {
        key.get(..1)
    }

    fn recorded_command(
        context: &Context<'_>,
        current: Option<&Self>,
        key: &str,
        change: Change,
        recorder: &mut Recorder,
    ) -> Outcome<Self, String> {
        recorder.erases = change == Change::Erase;
        let outcome = Self::run(context, current, key, change);
        if !recorder.erases {
            record(&outcome.next, recorder);
        }
        outcome
    }

    /// The text selects the result. Not every result removes the value, so that the logs reach each case.
    fn recorded_timeout(context: &Context<'_>, item: &Self, key: &str, recorder: &mut Recorder) -> Outcome<Self, ()> {
        let outcome = match item.text.as_str() {
            "panic" => std::panic::resume_unwind(Box::new("planned")),
            "keep" => Outcome::keep(()),
            "refuse" => Outcome::refuse(()),
            "again" => {
                let mut next = Self { text: "woken".into(), due: None, ..item.clone() };
                toggle(context, key, &mut next.rows, 7);
                Outcome::set(next, ()).with_load(2)
            }
            _ => Outcome::remove(()),
        };
        record(&outcome.next, recorder);
        outcome
    }

    fn removal_entry(&self, _: &Context<'_>, _: &str) -> Option<HistoryEntry> {
        Some(HistoryEntry { bytes: b"removed with its prefix,".into(), weight: 10 })
    }

    fn read_history(
        context: &Context<'_>,
        _: LogTime,
        _: Option<&Self>,
        key: &str,
        since: Option<LogTime>,
        _: &[u8],
    ) -> Vec<u8> {
        let Some(since) = since else { return Vec::new() };
        let history = History::open(context.table().unwrap(), (&key[..1], key), since);
        history.entries(0, u64::MAX).flat_map(|(_, entry)| entry.bytes).collect()
    }

    fn label(&self) -> Label {
        Label::new(self.size() % 2, 0, self.due.is_some())
    }
}
