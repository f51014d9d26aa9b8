//! Tests that a command can advance its group's log time and send data to the leader's hook. The *log time* is the
//! group's clock, which the leader writes into the log with each command. The *hook* is a callback that the leader
//! calls after it has applied a command.

use checked_locks::Mutex;

use super::*;
use crate::sessions::encoding::encode_command;
use crate::value::hook::{AppliedCommand, LeaderHook, Leading};
use crate::value::wire::decode;
use crate::value::{Context, LogTime};

/// A value whose command is a time in milliseconds. The command advances the group's log time to that time, and replies
/// with the log time from before that change.
#[derive(Debug, Clone, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct TimeAdvancer;

impl Value for TimeAdvancer {
    const RUNS_ON_LEADER: bool = false;
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = ();

    fn command(&mut self, _: u64) -> u64 {
        0
    }

    fn command_in(&mut self, context: &Context<'_>, to: u64) -> u64 {
        context.advance_log_time(LogTime::from_millis(to));
        context.tell_hook(format!("to {to}"), 0);
        assert!(to != PANICS, "this command must fail");
        context.log_time().as_millis()
    }

    fn query(&self, (): ()) {}
}

/// The maximum time. A command that carries this time panics.
const PANICS: u64 = u64::MAX;

#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Vec<String>>>);

impl LeaderHook<TimeAdvancer> for Notes {
    async fn command_applied(&self, leading: &Leading<TimeAdvancer>, applied: &AppliedCommand<TimeAdvancer>) {
        let told = applied.told::<String>().map(|told| format!("{}: {told}", leading.group()));
        self.0.lock().extend(told);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_advances_the_log_time_and_sends_data_to_the_hook() {
    let (store, notes) = (Store::memory("n1"), Notes::default());
    let factory = ValueFactory::with_hook::<TimeAdvancer>(None, notes.clone());
    let replica = start_as(&store, "g", GroupConfig::default(), factory).await;
    let go = async |to: u64| {
        let command = encode_command::<TimeAdvancer>(&to, None, 0).unwrap();
        let reply = replica.propose(command, TIMEOUT).await.ok()?;
        Some(decode::<u64>(&reply).unwrap())
    };
    let now = go(0).await.unwrap();
    let hour = 3_600_000;
    assert!(go(now + hour).await.unwrap() < now + hour, "only later commands must see the new time");
    let after = go(now).await.unwrap();
    assert!((now + hour..now + 2 * hour).contains(&after), "{after} is not shortly after {}", now + hour);
    assert_eq!(go(PANICS).await, None);
    assert!(go(0).await.unwrap() < now + 2 * hour, "a failed command does not move the log time");
    let expected = [0, now + hour, now, 0].map(|to| format!("g: to {to}"));
    eventually("the hook has received the data", || *notes.0.lock() == expected).await;
    replica.shutdown().await;
}
