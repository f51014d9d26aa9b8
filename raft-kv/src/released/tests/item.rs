//! The value of the recorded logs. It uses every feature of a shard. Its formats and its behaviour must never change.

use rafted_value::{Context, LogTime};

use crate::{
    Collection, Expiry, FurtherRows, HistoryEntry, HistoryReader, KeyedValue, Label, Next, Outcome, Recorder,
    Recording, RequestRules, RowChanges, RowRole, Rows,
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
    const EXPIRY: Option<&'static dyn Expiry<Self>> = Some(&Features);
    const RECORDING: Option<&'static dyn Recording<Self>> = Some(&Features);
    const REQUESTS: &'static dyn RequestRules<Self> = &Features;
    const FURTHER_ROWS: Option<&'static dyn FurtherRows<Self>> = Some(&Features);
    type Command = Change;
    type Reply = String;
    type Query = ();
    type Answer = String;

    fn command(_: Option<&Self>, _: &str, _: Change) -> Outcome<Self, String> {
        unreachable!("shards call `Recording::command`")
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

    fn account(key: &str) -> Option<&str> {
        key.get(..1)
    }

    fn group(key: &str) -> Option<&str> {
        key.get(..1)
    }

    fn label(&self) -> Label {
        Label::new(self.size() % 2, 0, self.due.is_some())
    }
}

struct Features;

impl Expiry<Item> for Features {
    fn deadline(&self, value: &Item) -> Option<LogTime> {
        value.due.map(LogTime::from_millis)
    }

    fn first_version(&self) -> u32 {
        1
    }
}

impl RequestRules<Item> for Features {
    fn is_failure(&self, reply: &String) -> bool {
        reply == "failed"
    }
}

impl FurtherRows<Item> for Features {
    fn list<'a>(&self, item: &'a Item) -> Vec<(RowRole, &'a Rows)> {
        item.draft.iter().map(|draft| (RowRole::Draft, draft)).chain([(RowRole::Side, &item.side)]).collect()
    }

    fn visit_mut(&self, item: &mut Item, visit: &mut dyn FnMut(RowRole, &mut Rows)) {
        item.draft.iter_mut().for_each(|draft| visit(RowRole::Draft, draft));
        visit(RowRole::Side, &mut item.side);
    }
}

impl Recording<Item> for Features {
    fn command(
        &self,
        context: &Context<'_>,
        current: Option<&Item>,
        key: &str,
        change: Change,
        recorder: &mut Recorder,
    ) -> Outcome<Item, String> {
        recorder.erases = change == Change::Erase;
        let outcome = Item::run(context, current, key, change);
        if !recorder.erases {
            record(&outcome.next, recorder);
        }
        outcome
    }

    /// The text selects the result. Not every result removes the value, so that the logs reach each case.
    fn timeout(&self, context: &Context<'_>, item: &Item, key: &str, recorder: &mut Recorder) -> Outcome<Item, ()> {
        let outcome = match item.text.as_str() {
            "panic" => std::panic::resume_unwind(Box::new("planned")),
            "keep" => Outcome::keep(()),
            "refuse" => Outcome::refuse(()),
            "again" => {
                let mut next = Item { text: "woken".into(), due: None, ..item.clone() };
                toggle(context, key, &mut next.rows, 7);
                Outcome::set(next, ()).with_load(2)
            }
            _ => Outcome::remove(()),
        };
        record(&outcome.next, recorder);
        outcome
    }

    fn removal_entry(&self, _: &Context<'_>, _: &Item, _: &str) -> Option<HistoryEntry> {
        Some(HistoryEntry { bytes: b"removed with its prefix,".into(), weight: 10 })
    }

    fn read(
        &self,
        context: &Context<'_>,
        (_, since): (LogTime, Option<LogTime>),
        _: Option<&Item>,
        key: &str,
        _: &[u8],
    ) -> Vec<u8> {
        let Some(since) = since else { return Vec::new() };
        let history = HistoryReader::open(context.table().unwrap(), (&key[..1], key), since);
        history.entries(0, u64::MAX).flat_map(|(_, entry)| entry.bytes).collect()
    }
}
