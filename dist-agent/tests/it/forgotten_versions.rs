//! Tests that a program refuses to start on existing data if a module's types have changed but its version has not. The
//! unit tests of `known_types` cover ten kinds of changes. This file tests three of them on real nodes.

use std::pin::Pin;
use std::time::Duration;

use dist_agent::errors::StartError;
use dist_agent::{Agents, Identity};
use futures_util::future::join_all;
use tempfile::TempDir;

use crate::support::free_udp;

/// Declares two programs, `before` and `after`, with different types for version 1 of the same module.
macro_rules! programs {
    ($name:ident: { $($before:tt)* }, { $($after:tt)* }) => {
        mod $name {
            pub mod before { programs!(agent $($before)*); }
            pub mod after { programs!(agent $($after)*); }
        }
    };
    (agent $($types:tt)*) => {
        use dist_agent::{Agent, AgentId, Outcome, messages, versions};

        messages! { $($types)* }

        impl Agent for State {
            versions!();
            const MODULE: &'static str = "ticket";
            type Command = Command;
            type Reply = Result<Reply, String>;
            type Query = Query;
            type Answer = Option<Answer>;

            fn handle_command(_: &AgentId, _: Option<&Self>, _: Command) -> Outcome<Self, Self::Reply> {
                Outcome::keep(Err("no test sends one".to_owned()))
            }

            fn handle_query(&self, _: &AgentId, _: Query) -> Option<Answer> {
                None
            }
        }
    };
}

/// Declares a test that starts `before` and then `after` on the same data directory, for each case. Starting `after`
/// must fail with the message `$message`.
macro_rules! forgotten {
    ($($name:ident: { $($before:tt)* } => { $($after:tt)* }, $message:literal;)*) => {
        $(programs!($name: { $($before)* }, { $($after)* });)*

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn each_is_named_before_anything_runs() {
            let mut cases: Vec<Pin<Box<dyn Future<Output = ()>>>> = Vec::new();
            $(cases.push(Box::pin(async {
                let data = tempfile::tempdir().unwrap();
                let before = || Agents::builder("n1").data_dir(data.path()).agent::<$name::before::State>().start();
                before().await.unwrap().shutdown().await;
                let after = Agents::builder("n1").data_dir(data.path()).agent::<$name::after::State>().start().await;
                let message = after.map(drop).unwrap_err().to_string();
                assert!(message.starts_with(concat!("version 1 of module \"ticket\" has another ", $message)), "{message}");
                // The failed start has left the data unchanged, so the old program still starts.
                before().await.unwrap().shutdown().await;
            }));)*
            join_all(cases).await;
        }
    };
}

forgotten! {
    reordered_in_nested:
        { pub struct State { list: Vec<Part> } pub struct Part { a: u32, b: u32 } pub enum Command { Go } pub struct Reply; pub enum Query { All } pub struct Answer; } =>
        { pub struct State { list: Vec<Part> } pub struct Part { b: u32, a: u32 } pub enum Command { Go } pub struct Reply; pub enum Query { All } pub struct Answer; },
        "state than before: `Part` had `a` before `b`. Restore the order";
    added_to_command:
        { pub struct State { a: u32 } pub enum Command { Go } pub struct Reply; pub enum Query { All } pub struct Answer; } =>
        { pub struct State { a: u32 } pub enum Command { Stop, Go } pub struct Reply; pub enum Query { All } pub struct Answer; },
        "command than before: `Command::Stop` is new. Write `#[since(2)]` before `Stop`";
    added_to_reply:
        { pub struct State { a: u32 } pub enum Command { Go } pub struct Reply { a: u8 } pub enum Query { All } pub struct Answer; } =>
        { pub struct State { a: u32 } pub enum Command { Go } pub struct Reply { a: u8, b: String } pub enum Query { All } pub struct Answer; },
        "reply than before: `Reply::b` is new. Write `#[since(2)]` before `b`";
}

/// A node without data learns the types from the other nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_other_types_does_not_serve_beside_the_others() {
    let tls = TempDir::new().unwrap();
    let (first, second) = (free_udp(), free_udp());
    let node = |name: &str, address| {
        let identity = Identity::dev(tls.path(), name).unwrap();
        Agents::builder(name).in_memory().listen(address).identity(identity)
    };
    let serves =
        node("n1", first).initial_member(first).agent::<added_to_command::before::State>().start().await.unwrap();
    let joins = node("n2", second).seed(first).agent::<added_to_command::after::State>().start();
    let refused = tokio::time::timeout(Duration::from_secs(20), joins).await.unwrap();
    let Err(StartError::Node(why)) = refused else { panic!("{refused:?}") };
    let message =
        "version 1 of module \"ticket\" has other types here than on node n1: write `#[since(2)]` before what is new";
    assert!(why.to_string().starts_with(message), "{why}");
    serves.shutdown().await;
}
