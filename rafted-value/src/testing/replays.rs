//! Checks that a new release gives the commands of earlier releases their former results.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use super::determinism::START;
use crate::value::conversions::{read_reply, settle};
use crate::value::encoded_value::EncodedValue;
use crate::value::snapshot_pieces::PieceReader;
use crate::value::wire::{decode, encode_to_vec};
use crate::value::{Context, Value, read_command};

/// An encoded command, its reply, and the value after it.
pub type Step = [Vec<u8>; 3];

/// Replays the commands that earlier releases have recorded in the file at `path`, and compares their replies and
/// values with the recorded ones. Use it in a test, and commit the file. A type with
/// [`Value::RUNS_ON_LEADER`] does not need it.
///
/// If the file has no recording of [`Value::VERSION`], this runs `commands`, and adds them. So each version is
/// recorded once. Give it commands that reach all of your code. The log time advances by one second per command. There
/// is no environment, and no [`Decider`](crate::Decider) runs.
///
/// # Panics
/// If a recorded command has another result now, or if the file cannot be read or written.
#[track_caller]
pub fn assert_replays<V>(path: impl AsRef<Path>, commands: impl IntoIterator<Item = V::Command>)
where
    V: Value + PartialEq + Debug,
    V::Command: Debug,
    V::Reply: PartialEq + Debug,
{
    let record = || {
        let mut value = V::default();
        let run = |(command, context): (V::Command, Context<'_>)| {
            let sent = encode_to_vec(&command).expect("the command cannot be encoded");
            let reply = encode_to_vec(&value.command_in(&context, command)).expect("the reply cannot be encoded");
            let state = EncodedValue::of(&value).expect("the value cannot be encoded");
            [sent, reply, encode_to_vec(&state).expect("the value cannot be encoded")]
        };
        commands.into_iter().zip(replay_contexts(V::VERSION)).map(run).collect()
    };
    let oldest = V::PARTS.map_or(0, |parts| parts.oldest);
    for (version, steps) in recordings(path.as_ref(), V::VERSION, record) {
        let mut value = V::default();
        settle(&mut value, version).expect("the default value does not exist in a recorded version");
        for ([command, reply, state], context) in steps.iter().zip(replay_contexts(version)) {
            let command = match read_command::<V>(version, command) {
                Err(_) if version < oldest => break,
                command => command.expect("a recorded command cannot be read"),
            };
            let step = format!("command {} of version {version}, {command:?}", context.index());
            let reply = read_reply::<V>(version, reply).expect("a recorded reply cannot be read");
            assert_unchanged("reply to", &step, &reply, &value.command_in(&context, command));
            let state = decode::<EncodedValue>(state).expect("the file is damaged");
            let state = state.read(|version, pieces| V::read_pieces(version, &mut PieceReader::new(pieces)));
            assert_unchanged("value after", &step, &state.expect("a recorded value cannot be read"), &value);
        }
    }
}

/// Returns the contexts of a recording's commands.
pub fn replay_contexts(version: u32) -> impl Iterator<Item = Context<'static>> {
    (1..).map(move |index| Context::new(START + Duration::from_secs(index), index, None).with_version(version))
}

/// Returns the recordings of a file, by version. If there is none of `version`, first adds the result of `record`.
///
/// Each line of the file is one step: its version, and its parts in hexadecimal.
#[track_caller]
pub fn recordings(path: &Path, version: u32, record: impl FnOnce() -> Vec<Step>) -> BTreeMap<u32, Vec<Step>> {
    let mut text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.unwrap_or_else(|error| panic!("{} cannot be read: {error}", path.display())),
    };
    let mut all = BTreeMap::<u32, Vec<Step>>::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{FEFF}').lines()).filter(|it| !it.1.trim().is_empty()) {
        let Some((version, step)) = parse(line.trim()) else {
            panic!("line {number} of {} is damaged: restore the file", path.display())
        };
        all.entry(version).or_default().push(step);
    }
    all.entry(version).or_insert_with(|| {
        let (steps, hex) = (record(), |bytes: &Vec<u8>| String::from_iter(bytes.iter().map(|it| format!("{it:02x}"))));
        assert!(!steps.is_empty(), "there are no commands to record: pass at least one");
        text.extend((!text.is_empty() && !text.ends_with('\n')).then_some('\n'));
        text.extend(steps.iter().map(|step| format!("{version}:{}\n", step.each_ref().map(hex).join(":"))));
        let written = std::fs::create_dir_all(path.parent().unwrap_or(path)).and_then(|()| std::fs::write(path, text));
        written.unwrap_or_else(|error| panic!("{} cannot be written: {error}", path.display()));
        steps
    });
    all
}

fn parse(line: &str) -> Option<(u32, Step)> {
    let (version, parts) = line.split_once(':')?;
    let bytes = |hex: &str| -> Option<Vec<u8>> {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok()).collect()
    };
    Some((version.parse().ok()?, parts.split(':').map(bytes).collect::<Option<Vec<_>>>()?.try_into().ok()?))
}

/// Panics with advice unless a replay has given the recorded result.
#[track_caller]
pub fn assert_unchanged<T: PartialEq + Debug>(what: &str, step: &str, recorded: &T, now: &T) {
    assert!(
        recorded == now,
        "the {what} {step} has changed:\n  recorded: {recorded:?}\n  now: {now:?}\nA replay of the log would rewrite \
         acknowledged data. Raise the version, and keep the old result if `written_version` is older. Or first release \
         with `RUNS_ON_LEADER` true, and then delete this test. If this version was never released, delete its lines \
         from the file."
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    macro_rules! ledger {
        ($name:ident, $newest:literal, $percent:expr) => {
            crate::messages! { #[derive(Default)] struct $name { cents: u64 } }

            impl Value for $name {
                crate::versions!(1..=$newest);
                type Command = u64;
                type Reply = ();
                type Query = ();
                type Answer = ();
                fn command_in(&mut self, context: &Context<'_>, sale: u64) {
                    self.cents += sale * $percent(context.written_version()) / 100;
                }
                fn query(&self, (): ()) {}
            }
        };
    }

    ledger!(First, 1, |_| 2);
    ledger!(Careless, 2, |_| 3);
    ledger!(Guarded, 2, |version| if version == Some(1) { 2 } else { 3 });

    #[test]
    fn a_changed_result_is_found_unless_it_depends_on_the_version() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tests/ledger.replay");
        assert_replays::<First>(&path, [100, 200]);
        assert_replays::<Guarded>(&path, [100]);
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(Vec::from_iter(text.lines().map(|line| &line[..4])), ["1:64", "1:c8", "2:64"]);
        std::fs::write(&path, format!("\u{FEFF}{}\r\n", text.replace('\n', "\r\n"))).unwrap();
        let panic = std::panic::catch_unwind(|| assert_replays::<Careless>(&path, [100])).unwrap_err();
        let message = panic.downcast::<String>().unwrap();
        assert!(message.starts_with("the value after command 1 of version 1, 100 has changed"), "{message}");
    }
}
