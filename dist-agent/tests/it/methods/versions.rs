//! Tests changes to an agent with methods: each is rolled out and back under load. Also tests the move from the trait.

use std::cell::Cell;
use std::time::Duration;

use dist_agent::errors::ErrorCode;
use dist_agent::testing::TestAgents;
use dist_agent::{Agents, Effect};
use dist_agent_core::agents::saved_versions::check_conversions;
use dist_agent_core::agents::{Inspector, LocalAgents};
use dist_agent_core::state_machine::registry::Registry;

use super::retiring::save_large;
use crate::decided::lead;
use crate::in_process::{Node, Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Declares one version of the agent. Each call writes a row, sets a timer, and calls the agent with `then`.
macro_rules! ticket {
    ($module:ident { $($field:tt)* } { $($in_row:tt)* } { $($method:tt)* }
     $(#[$list_was:meta])? $lines:ident, $(#[$count_was:meta])? $echoes:ident, $(#[$say_was:meta])? $say:ident, $(#[$echo_was:meta])? $echo:ident) => {
        #[dist_agent::agent("ticket")]
        #[allow(clippy::needless_update, dead_code)]
        mod $module {
            use dist_agent::{Context, List};

            #[derive(Default)]
            pub struct Ticket { $(#[$list_was])? $lines: List<Line>, $($field)* $(#[$count_was])? $echoes: u64 }

            #[derive(Default)]
            pub struct Line { $($in_row)* pub number: u64 }

            impl Ticket {
                $($method)*

                $(#[$say_was])?
                pub fn $say(&mut self, cx: &mut Context<Self>) -> u64 {
                    let number = self.$lines.last().map_or(0, |line| line.number + 1);
                    cx.timer(number.to_string()).after(std::time::Duration::from_secs(2)).$echo();
                    cx.to::<Self>(cx.id().key()).$echo().then(|me| me.heard());
                    self.$lines.push(Line { number, ..Line::default() })
                }

                $(#[$echo_was])?
                #[internal]
                pub fn $echo(&mut self) -> u64 { self.$echoes += 1; 1 }

                pub fn heard(&mut self, #[reply] one: u64) { self.$echoes += one; }

                pub fn last(&self) -> (Line, u64) { (self.$lines.last().unwrap(), self.$echoes) }
            }
        }
    };
}

ticket!(first {} {} {} lines, echoes, say, echo);
ticket!(new_field { #[since(2)] tags: List<u8>, #[since(2)] stars: u8, } { #[since(2)] pub votes: u8, } {} lines, echoes, say, echo);
ticket!(new_method {} {} { #[since(2)] pub fn close(&mut self, why: String) -> String { why } } lines, echoes, say, echo);
ticket!(renamed_field {} {} {} #[was("lines")] posts, #[was("echoes")] count, say, echo);
ticket!(renamed_method {} {} {} lines, echoes, #[was("say")] add, #[was("echo")] yell);
ticket!(internal_method {} {} {} lines, echoes, #[internal] say, echo);
ticket!(voting {} { #[since(2)] pub votes: u8, } { #[since(2)] pub fn vote(&mut self) { self.lines.update(0, |line| line.votes += 1); } } lines, echoes, say, echo);
ticket!(unmarked_method {} {} { pub fn close(&mut self) -> Result<(), u8> { Ok(()) } } lines, echoes, say, echo);
ticket!(unmarked_row {} { pub votes: u8, } {} lines, echoes, say, echo);
ticket!(unmarked_field {} {} {} posts, echoes, say, echo);
ticket!(unmarked_rename {} {} {} lines, echoes, add, echo);

pub(super) async fn restart_each(site: &Site, nodes: &mut Vec<Node>, program: fn() -> Registry) {
    for at in 0..nodes.len() {
        nodes.remove(at).stop().await;
        nodes.insert(at, site.start(at, program()).await.unwrap());
        lead(nodes, at).await;
    }
}

/// Callers of both versions send commands and queries, while all nodes get the new program, and then the old one.
async fn roll_out_and_back(new: fn() -> Registry, say: impl AsyncFn(&Agents) -> (u64, u64)) {
    let (site, old) = (Site::new(3, 1).on_disk(), registry::<first::Ticket>);
    let mut nodes = site.start_all(|_| old()).await;
    nodes[0].agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    let (client, has_ended, mut lines) = (site.client("app").await, Cell::new(false), 0);
    let ticket = client.get::<first::Ticket>("default", "t").unwrap();
    let load = async {
        while !has_ended.get() {
            assert_eq!(ticket.say().timeout(TIMEOUT).await, Ok(lines));
            assert_eq!(ticket.last().timeout(TIMEOUT).await.unwrap().0.number, lines);
            assert_eq!(say(&client).await, (lines + 1, lines + 1));
            lines += 2;
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    };
    let roll = async {
        restart_each(&site, &mut nodes, new).await;
        restart_each(&site, &mut nodes, old).await;
        has_ended.set(true);
    };
    tokio::join!(load, roll);
    assert!(lines >= 12, "too little load: {lines}");
    eventually("all timers and answers", 3 * lines, async || ticket.last().await.unwrap().1).await;
    stop_all(nodes).await;
}

macro_rules! rolled_out_and_back {
    ($($test:ident: $module:ident $say:ident,)*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $test() {
            let say = async |agents: &Agents| {
                let ticket = agents.get::<$module::Ticket>("default", "t").unwrap();
                (ticket.$say().timeout(TIMEOUT).await.unwrap(), ticket.last().timeout(TIMEOUT).await.unwrap().0.number)
            };
            roll_out_and_back(registry::<$module::Ticket>, say).await;
        }
    )*};
}

rolled_out_and_back! {
    a_new_field_is_rolled_out_and_back: new_field say,
    a_new_method_is_rolled_out_and_back: new_method say,
    a_renamed_field_is_rolled_out_and_back: renamed_field say,
    a_renamed_method_is_rolled_out_and_back: renamed_method add,
    a_method_that_becomes_internal_is_rolled_out_and_back: internal_method say,
}

#[test]
fn json_may_use_the_former_name_of_a_method() {
    for json in [r#"{"say": {}}"#, r#"{"add": {}}"#] {
        assert_eq!(serde_json::from_str(json).ok(), Some(renamed_method::TicketCommand::Add {}));
    }
}

#[test]
fn an_old_row_gets_a_new_field() {
    let agents = TestAgents::new().with::<first::Ticket>();
    agents.get::<first::Ticket>("q", "t").say().unwrap();
    agents.upgrade::<voting::Ticket>();
    let ticket = agents.get::<voting::Ticket>("q", "t");
    ticket.vote().unwrap();
    agents.pass(TIMEOUT);
    assert_eq!(ticket.last(), Ok((voting::Line { number: 0, votes: 1 }, 3)));
}

#[tokio::test]
async fn a_change_without_its_attribute_is_refused_with_the_line_to_add() {
    let data = tempfile::tempdir().unwrap();
    let node = || Agents::builder("n1").data_dir(data.path());
    node().agent::<first::Ticket>().start().await.unwrap().shutdown().await;
    for (program, advice) in [
        (node().agent::<unmarked_method::Ticket>(), "Write `#[since(2)]` before `close`"),
        (node().agent::<unmarked_row::Ticket>(), "Write `#[since(2)]` before `votes`"),
        (node().agent::<unmarked_field::Ticket>(), "write `#[was(\"lines\")]` before `posts`"),
        (node().agent::<unmarked_rename::Ticket>(), "write `#[was(\"say\")]` before `add`"),
    ] {
        let error = program.start().await.map(drop).unwrap_err().to_string();
        assert!(error.contains(advice) && !error.contains("__") && !error.contains("::Err"), "{error}");
    }
}

mod on_trait {
    use dist_agent::{Agent, AgentId, OnTick, Outcome};

    dist_agent::messages! { pub struct Diary { pub lines: Vec<String> } }

    impl Agent for Diary {
        const MODULE: &'static str = "diary";
        type Command = Vec<String>;
        type Reply = ();
        type Query = ();
        type Answer = usize;

        fn handle_command(_: &AgentId, state: Option<&Self>, more: Vec<String>) -> Outcome<Self, ()> {
            let lines = state.iter().flat_map(|state| state.lines.clone()).chain(more).collect();
            Outcome::set(Self { lines }, ()).on_tick(OnTick::Deactivate { ticks: 10_000 })
        }

        fn handle_query(&self, _: &AgentId, (): ()) -> usize {
            self.lines.len()
        }
    }
}

#[dist_agent::agent("diary", version = 2)]
pub(super) mod diary {
    use dist_agent::{Context, List, Upgrade};

    #[derive(Default)]
    pub struct Diary {
        pub lines: List<String>,
        #[since(3)]
        pub marks: List<u8>,
    }

    impl Diary {
        pub fn write(&mut self, lines: Vec<String>) {
            self.marks.extend(lines.is_empty().then_some(1));
            self.lines.extend(lines);
        }

        #[since(3)]
        pub fn mark(&mut self, count: u32) {
            self.marks.extend((0..count).map(|_| 1));
        }

        pub fn last(&self) -> Option<(u64, String)> {
            self.lines.range(..).next_back()
        }
    }

    impl Upgrade for Diary {
        type Former = super::on_trait::Diary;

        fn state(former: Self::Former) -> Self {
            Self { lines: former.lines.into_iter().collect(), marks: List::new() }
        }

        fn command(lines: Vec<String>) -> DiaryCommand {
            DiaryCommand::Write { lines }
        }

        fn converted(&mut self, cx: &mut Context<Self>) {
            cx.deliver("log", "converted");
        }
    }
}

#[dist_agent::agent("diary", version = 4)]
pub(super) mod counted {
    use dist_agent::{Context, List, Upgrade};

    #[derive(Default)]
    pub struct Diary {
        lines: List<String>,
        marks: u64,
    }

    impl Diary {
        pub fn show(&mut self) -> (Vec<String>, u64) {
            (self.lines.iter().collect(), self.marks)
        }
    }

    impl Upgrade for Diary {
        type Former = super::diary::Diary;

        fn state(former: Self::Former) -> Self {
            Self { lines: former.lines.retyped(), marks: former.marks.iter().map(u64::from).sum() }
        }

        fn command(_: super::diary::DiaryCommand) -> DiaryCommand {
            DiaryCommand::Show {}
        }

        fn converted(&mut self, _: &mut Context<Self>) {}
    }
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_reads_keeps_and_deletes_former_collections() {
    let site = Site::new(1, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<diary::Diary>()).await;
    for lines in [vec![], vec!["line".into()]] {
        nodes[0].agents.get::<diary::Diary>("default", "d").unwrap().write(lines).await.unwrap();
    }
    restart_each(&site, &mut nodes, registry::<counted::Diary>).await;
    let diary = nodes[0].agents.get::<counted::Diary>("default", "d").unwrap();
    for _ in 0..2 {
        assert_eq!(diary.show().await, Ok((vec!["line".into()], 1)));
    }
    let rows = Inspector::new(&nodes[0].agents).stored(diary.id(), TIMEOUT).await.unwrap().rows;
    assert_eq!(Vec::from_iter(rows.collections().map(|(name, rows, _)| (name, rows))), [("marks", 0), ("lines", 1)]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_conversion_runs_the_upgrade_of_an_idle_agent() {
    let site = Site::new(1, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<diary::Diary>()).await;
    for lines in [vec![], vec!["line".into()]] {
        nodes[0].agents.get::<diary::Diary>("default", "d").unwrap().write(lines).await.unwrap();
    }
    restart_each(&site, &mut nodes, registry::<counted::Diary>).await;
    assert_eq!(nodes[0].agents.convert("diary", true, TIMEOUT).await, Ok(Vec::new()));
    let diary = nodes[0].agents.get::<counted::Diary>("default", "d").unwrap();
    assert_eq!(Inspector::new(&nodes[0].agents).stored(diary.id(), TIMEOUT).await.unwrap().state.unwrap().0, 4);
    assert_eq!(diary.show().await, Ok((vec!["line".into()], 1)));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_check_of_a_backup_finds_an_upgrade_that_reads_too_many_rows() {
    let site = Site::new(1, 1);
    let nodes = site.start_all(|_| registry::<diary::Diary>()).await;
    let diary = nodes[0].agents.get::<diary::Diary>("default", "d").unwrap();
    diary.mark(10_001).await.unwrap();
    let (_, cell, pages) = save_large(&nodes[0].agents).await;
    let check = |program: Registry| {
        check_conversions(&program, diary.id(), &cell, &mut pages.iter().map(|(_, page)| Ok(page.0.clone())))
    };
    assert_eq!(check(registry::<diary::Diary>()), Ok(()));
    let error = check(registry::<counted::Diary>()).unwrap_err();
    assert!(error.contains("only 10000 rows") && error.contains("#[changed]"), "{error}");
    stop_all(nodes).await;
}

#[test]
fn an_idle_agent_passes_through_each_upgrade() {
    let agents = TestAgents::new().with::<on_trait::Diary>();
    agents.agent::<on_trait::Diary>("q", "d").command(vec!["old".into()]).unwrap();
    agents.upgrade::<counted::Diary>();
    assert_eq!(agents.get::<counted::Diary>("q", "d").show(), Ok((vec!["old".into()], 0)));
    assert_eq!(agents.take_effects(), [Effect::deliver("log", "converted")]);
}

/// The state is at its limit, and its rows need more bytes than a command may have.
#[test]
fn a_full_vec_becomes_a_list() {
    let agents = TestAgents::new().with::<on_trait::Diary>();
    let line = |number| format!("{number:060}");
    agents.agent::<on_trait::Diary>("q", "d").command((0..90_000).map(line).collect()).unwrap();
    agents.upgrade::<diary::Diary>();
    let diary = agents.get::<diary::Diary>("q", "d");
    diary.write(Vec::new()).unwrap();
    agents.pass(Duration::from_secs(20_000));
    assert_eq!(diary.last(), Ok(Some((89_999, line(89_999)))));
    diary.write(vec![line(1)]).unwrap();
    assert_eq!(agents.take_effects(), [Effect::deliver("log", "converted")]);
}

#[tokio::test(start_paused = true)]
async fn the_former_code_serves_until_all_nodes_have_the_methods() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes =
        site.start_all(|at| if at == 0 { registry::<diary::Diary>() } else { registry::<on_trait::Diary>() }).await;
    let client = site.client("app").await;
    let (old, new) =
        (client.agent::<on_trait::Diary>("default", "d").unwrap(), client.get::<diary::Diary>("default", "d").unwrap());
    for (leader, lines) in [(1, 1), (0, 2), (2, 3), (0, 4)] {
        lead(&nodes, leader).await;
        old.command(vec!["old".into()]).await.unwrap();
        assert_eq!(old.query(()).await, Ok(lines));
    }
    assert_eq!(new.last().await, Ok(Some((3, "old".into()))));
    assert_eq!(new.write(Vec::new()).await.unwrap_err().code(), ErrorCode::UpgradePending);
    restart_each(&site, &mut nodes, registry::<diary::Diary>).await;
    eventually("the new command runs", true, async || new.write(vec!["new".into()]).await.is_ok()).await;
    assert_eq!(new.last().await, Ok(Some((4, "new".into()))));
    stop_all(nodes).await;
}

#[dist_agent::agent("ticket")]
mod stamping {
    use dist_agent::{Context, List};

    #[derive(Default)]
    pub struct Ticket {
        lines: List<Line>,
        echoes: u64,
    }

    pub struct Line {
        number: u64,
        #[since(2)]
        stamp: u8,
    }

    /// The methods are in another order than in the first version.
    impl Ticket {
        pub fn last(&self) -> (Line, u64) {
            (self.lines.last().unwrap(), self.echoes)
        }

        pub fn heard(&mut self, #[reply] _one: u64) {}

        pub fn echo(&mut self, _: &mut Context<Self>) -> u64 {
            0
        }

        pub fn say(&mut self) -> u64 {
            self.lines.push(Line { number: 0, stamp: 1 })
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_refuses_rows_that_the_older_program_cannot_read() {
    let site = Site::new(1, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<first::Ticket>()).await;
    nodes[0].agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    restart_each(&site, &mut nodes, registry::<stamping::Ticket>).await;
    let ticket = nodes[0].agents.get::<stamping::Ticket>("default", "t").unwrap();
    assert_eq!(ticket.say().await.unwrap_err().code(), ErrorCode::UpgradePending);
    nodes[0].agents.hold_upgrade(false, TIMEOUT).await.unwrap();
    eventually("the row is written", Ok(0), async || ticket.say().await).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn every_node_accepts_a_new_method_as_soon_as_the_hold_has_ended() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<first::Ticket>()).await;
    nodes[0].agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    restart_each(&site, &mut nodes, registry::<voting::Ticket>).await;
    let tickets = Vec::from_iter(nodes.iter().map(|node| node.agents.get::<voting::Ticket>("default", "t").unwrap()));
    for ticket in &tickets {
        ticket.say().await.unwrap();
        assert_eq!(ticket.vote().await.unwrap_err().code(), ErrorCode::UpgradePending);
    }
    nodes[0].agents.hold_upgrade(false, TIMEOUT).await.unwrap();
    for ticket in &tickets {
        assert_eq!(ticket.vote().await, Ok(()));
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_job_continues_during_a_hold_until_its_successor_is_declared() {
    let (site, agent, times) = (Site::new(1, 1).on_disk(), ("default", "t"), ("* * * * *", "UTC"));
    let (mut old, mut new) = (registry::<internal_method::Ticket>(), registry::<new_method::Ticket>());
    old.job::<internal_method::Ticket>("old", agent, times, |ticket| ticket.say());
    new.job::<new_method::Ticket>("new", agent, times, |ticket| ticket.echo());
    let pass_minutes = |minutes: u64| tokio::time::sleep(Duration::from_secs(60 * minutes + 5));
    let node = site.start(0, old).await.unwrap();
    pass_minutes(1).await;
    node.agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    node.stop().await;

    let node = site.start(0, new).await.unwrap();
    let ticket = node.agents.get::<new_method::Ticket>("default", "t").unwrap();
    let last = async || ticket.last().timeout(TIMEOUT).await.map(|(line, echoes)| (line.number, echoes)).unwrap();
    let before = last().await;
    pass_minutes(6).await;
    assert!(last().await.0 >= before.0 + 6);
    assert!(LocalAgents::new(&node.agents).failed_timeouts().is_empty());

    node.agents.hold_upgrade(false, TIMEOUT).await.unwrap();
    pass_minutes(1).await;
    let before = last().await;
    pass_minutes(1).await;
    let after = last().await;
    assert!(after.0 == before.0 && after.1 > before.1, "only the new job runs: {before:?}, {after:?}");
    node.stop().await;
}
