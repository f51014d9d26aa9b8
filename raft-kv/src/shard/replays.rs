//! Checks that a new release gives the commands of earlier releases their former results.

use std::fmt::Debug;
use std::path::Path;

use rafted_value::{Context, Value, assert_unchanged, decode, encode_to_vec, recordings, replay_contexts};

use super::Shard;
use super::message::{Precondition, Run, ShardCommand};
use super::results::{read_reply, read_value};
use super::schema_upgrade::upgrade;
use super::version::{SCHEMA_MASK, reads_schema};
use crate::keyed_value::{KeyedValue, Next};

const KEY: &str = "key";

/// Like [`rafted_value::assert_replays`], for a keyed value. All commands run on one key, which has no value at first.
/// No timeouts run.
///
/// # Panics
/// If a recorded command has another result now, or if the file cannot be read or written.
#[track_caller]
pub fn assert_replays<K>(path: impl AsRef<Path>, commands: impl IntoIterator<Item = K::Command>)
where
    K: KeyedValue + PartialEq + Debug,
    K::Command: Debug,
    K::Reply: PartialEq + Debug,
{
    let record = || {
        let mut value = None::<K>;
        let step = |(command, context): (K::Command, Context<'_>)| {
            let sent =
                ShardCommand::Run(Run { key: KEY.into(), precondition: Precondition::None, once: None, command });
            let sent = encode_to_vec(&sent).expect("the command cannot be encoded");
            let reply = run(&context, &mut value, read_command::<K>(K::VERSION, &sent));
            let state = value.as_ref().map(|value| encode_to_vec(value).expect("the value cannot be encoded"));
            let state = encode_to_vec(&state).expect("the value cannot be encoded");
            [sent, encode_to_vec(&reply).expect("the reply cannot be encoded"), state]
        };
        commands.into_iter().zip(replay_contexts(version::<K>(K::VERSION))).map(step).collect()
    };
    for (schema, steps) in recordings(path.as_ref(), K::VERSION, record) {
        if schema < K::VERSION && !reads_schema::<K>(schema) {
            continue;
        }
        let mut value = None::<K>;
        for ([command, reply, state], context) in steps.iter().zip(replay_contexts(version::<K>(schema))) {
            let command = read_command::<K>(schema, command);
            let step = format!("command {} of version {schema}, {command:?}", context.index());
            let reply = read_reply::<K>(schema, reply).expect("a recorded reply cannot be read");
            assert_unchanged("reply to", &step, &reply, &run(&context, &mut value, command));
            let state = decode::<Option<Vec<u8>>>(state).expect("the file is damaged");
            let state = state.map(|bytes| read_value(schema, &bytes).expect("a recorded value cannot be read"));
            assert_unchanged("value after", &step, &state, &value);
        }
    }
}

fn version<K: KeyedValue>(schema: u32) -> u32 {
    Shard::<K>::VERSION & !SCHEMA_MASK | schema
}

fn read_command<K: KeyedValue>(schema: u32, bytes: &[u8]) -> K::Command {
    match upgrade::<K>(version::<K>(schema), bytes) {
        Ok(ShardCommand::Run(run)) => run.command,
        Ok(_) => panic!("the file is damaged"),
        Err(error) => panic!("a recorded command of version {schema} cannot be read: {error}"),
    }
}

fn run<K: KeyedValue>(context: &Context<'_>, value: &mut Option<K>, command: K::Command) -> K::Reply {
    let outcome = K::command_in(context, value.as_ref(), KEY, command);
    match outcome.next {
        Next::Keep => {}
        Next::Set(next) => *value = Some(next),
        Next::Remove => *value = None,
    }
    outcome.reply
}
