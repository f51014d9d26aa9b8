//! Tests that a drill holds the code of a Rust program.

use std::process::ExitCode;

use raft_kv::{KeyEvent, KeyedHook, Outcome};
use rafted_value::{Context, LogTime};

use super::*;

/// Two ticks of the keyspaces.
const TWO_TICKS: Duration = Duration::from_secs(2);

rafted_value::messages! { struct Alarm { has_rung: bool } }

impl KeyedValue for Alarm {
    const NAME: &'static str = "alarm";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = bool;

    fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Self { has_rung: false }, ())
    }

    fn query(&self, _: &str, (): ()) -> bool {
        self.has_rung
    }

    fn deadline(&self) -> Option<LogTime> {
        (!self.has_rung).then(|| LogTime::from_millis(1))
    }

    fn timeout(_: &Context<'_>, _: &Self, _: &str) -> Outcome<Self, ()> {
        Outcome::set(Self { has_rung: true }, ())
    }
}

struct Events(mpsc::UnboundedSender<&'static str>);

impl KeyedHook<Alarm> for Events {
    async fn command_ran(&self, _: &KeyEvent<'_, Alarm>, (): &(), (): &()) {
        self.0.send("hook").unwrap();
    }

    async fn timeout_ran(&self, _: &KeyEvent<'_, Alarm>) {
        self.0.send("timeout").unwrap();
    }
}

#[crate::agent("report")]
mod report {
    #[derive(Default)]
    pub struct Report {
        years: u32,
    }

    impl Report {
        #[internal]
        pub fn close_year(&mut self) {
            self.years += 1;
        }

        pub fn years(&self) -> u32 {
            self.years
        }
    }
}

/// Returns the directory of a backup with one counter, and the command that restores it.
async fn backup() -> (tempfile::TempDir, String) {
    let (node, directory) = (TestNode::ready(with_routes(Router::new()), "").await, tempfile::tempdir().unwrap());
    let file = directory.path().join("backup").display().to_string();
    node.expect("POST /v1/agents/default/counter/c/command", r#"{"add": 1}"#, 200, "1").await;
    assert_eq!(node.ctl(&format!("backup {file}")).await, ExitCode::SUCCESS);
    node.stop().await;
    (directory, format!("restore {file}"))
}

#[tokio::test]
async fn tasks_hooks_and_timeouts_wait_for_the_end_of_a_drill() {
    let ((_directory, restore), (events, mut seen), (give, handle)) =
        (backup().await, mpsc::unbounded_channel(), oneshot::channel());
    let types = KeyedTypes::new().with_hook::<Alarm>(None, Events(events.clone()));
    let builder = NodeBuilder::default().agent::<Counter>().keyspace_types(types);
    let builder = builder.run(move |_| async move { Ok(events.send("task")?) }).router(|node| {
        give.send(node).unwrap();
        Router::new()
    });
    let node = TestNode::ready(builder, "--await-restore").await;
    assert_eq!(node.ctl(&restore).await, ExitCode::SUCCESS);
    let alarms = handle.await.unwrap().kv().create_keyspace::<Alarm>("alarms", Policy::default()).await.unwrap();
    alarms.command("a", ()).await.unwrap();
    assert_eq!((timeout(TWO_TICKS, seen.recv()).await.ok(), alarms.query("a", ()).await), (None, Ok(false)));
    assert_eq!(node.ctl("restore --go-live").await, ExitCode::SUCCESS);
    let mut all = Vec::new();
    while all.len() < 3 {
        all.extend(timeout(TIMEOUT, seen.recv()).await.unwrap());
    }
    all.sort_unstable();
    assert_eq!(all, ["hook", "task", "timeout"]);
    node.stop().await;
}

#[tokio::test]
async fn a_drill_is_refused_if_the_code_of_the_program_already_runs() {
    let (_directory, restore) = backup().await;
    let node = TestNode::ready(NodeBuilder::default().agent::<Counter>().run(|_| async { Ok(()) }), "").await;
    node.expect("POST /v1/restore/begin", r#"{"name": "a"}"#, 409, "--await-restore").await;
    assert_eq!(node.ctl(&format!("{restore} --go-live")).await, ExitCode::SUCCESS);
    node.stop().await;
}

#[tokio::test]
async fn a_cluster_whose_jobs_have_not_run_counts_as_empty() {
    let (_directory, restore) = backup().await;
    let (agent, when) = (("default", "all"), ("0 0 29 2 *", "UTC"));
    let builder = NodeBuilder::default().agent::<Counter>().agent::<report::Report>();
    let node = TestNode::ready(builder.job::<report::Report>("end", agent, when, |it| it.close_year()), "").await;
    node.until("GET /v1/agents/default", "report").await;
    assert_eq!(node.ctl(&restore).await, ExitCode::SUCCESS);
    node.until("GET /v1/health", r#""code":"drill""#).await;
    node.stop().await;
}
