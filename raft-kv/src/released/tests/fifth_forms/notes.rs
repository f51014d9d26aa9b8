//! The user's type of the samples. The formats and the behaviour of `released` must never change.

rafted_value::messages! {
    pub enum Edit { Write(String), AddRow(u8) }
}

/// Defines one program's types. A key begins with one letter for its account, and one for its group.
macro_rules! program {
    ($name:ident, { $($added:tt)* }) => {
        pub mod $name {
            use rafted_value::Context;

            use super::Edit;
            use crate::released::tests::item::toggle;
            use crate::{HistoryEntry, KeyedValue, Outcome, Recorder, Recording, Rows};

            rafted_value::messages! {
                #[derive(Default)]
                pub struct Note { text: String, rows: Rows, #[since(2)] edits: u32, $($added)* }
                #[derive(Default)]
                pub struct Edited { pub bytes: u32, #[since(2)] pub edits: u32, $($added)* }
            }

            impl KeyedValue for Note {
                crate::versions!();
                const NAME: &'static str = "note";
                const PARKS: bool = true;
                const RUNS_ON_LEADER: bool = false;
                const RECORDING: Option<&'static dyn Recording<Self>> = Some(&Features);
                type Command = Edit;
                type Reply = Edited;
                type Query = ();
                type Answer = String;

                fn command_in(
                    context: &Context<'_>,
                    current: Option<&Self>,
                    key: &str,
                    edit: Edit,
                ) -> Outcome<Self, Edited> {
                    let (mut next, mut reply) = (current.cloned().unwrap_or_default(), Edited::default());
                    match edit {
                        Edit::Write(text) => next.text = text,
                        Edit::AddRow(row) => toggle(context, key, &mut next.rows, row),
                    }
                    next.edits += 1;
                    (reply.bytes, reply.edits) = (next.text.len() as u32, next.edits);
                    Outcome::set(next, reply)
                }

                fn query_in(&self, context: &Context<'_>, key: &str, (): ()) -> String {
                    let rows = self.rows.open(context, key, "rows");
                    let rows = Vec::from_iter((0..8).filter(|row| rows.get(&[*row]).is_some()));
                    format!("{}; rows {rows:?}; {} edits", self.text, self.edits)
                }

                fn command(_: Option<&Self>, _: &str, _: Edit) -> Outcome<Self, Edited> {
                    unreachable!("shards call `command_in`")
                }

                fn query(&self, _: &str, (): ()) -> String {
                    unreachable!("shards call `query_in`")
                }

                fn group(key: &str) -> Option<&str> {
                    key.get(1..2)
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
            }

            struct Features;

            impl Recording<Note> for Features {
                fn command(
                    &self,
                    context: &Context<'_>,
                    current: Option<&Note>,
                    key: &str,
                    edit: Edit,
                    recorder: &mut Recorder,
                ) -> Outcome<Note, Edited> {
                    recorder.entry = recorder.earliest.map(|_| HistoryEntry { bytes: b"e".into(), weight: 1 });
                    Note::command_in(context, current, key, edit)
                }
            }
        }
    };
}

program!(released, {});
program!(later, { #[since(3)] pub stars: u64 });
