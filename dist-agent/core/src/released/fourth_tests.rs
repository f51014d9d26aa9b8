//! Checks the meaning of the samples in `fourth_forms.txt`. Their lines for `agents` are the log of one shard, with the
//! reply to each command, and with snapshots in between. The n-th command has the index n, and is applied after n
//! seconds.

use std::time::Duration;

use dist_agent_backup::format::Block;
use raft_kv::{HistoryAnswer, HistoryQuery, ShardAnswer, ShardCommand, ShardQuery, ShardReply};
use rafted_value::{Context, LogTime, PieceReader, PieceWriter, Value, decode, encode_to_vec};

use self::shop::{Shop, ShopAnswer, ShopQuery};
use super::tests::{blocks, samples};
use crate::blob::Blob;
use crate::released::command::AgentCommand;
use crate::state_machine::history::reading::{Answer, Query};
use crate::state_machine::local_state::InUse;
use crate::state_machine::registry::Registry;
use crate::stored::history::{Cause, Rewound, Stage};
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, AgentReply, Refusal, UserQuery};
use crate::stored::sender::Sender;
use crate::{Agent, AgentId, Caller, Moment, OnTick, Outcome};

type Shard = raft_kv::Shard<AgentCell>;
type Command = ShardCommand<AgentCommand>;

const START: LogTime = LogTime::from_millis(1 << 40);

#[crate::agent("shop", tells = String)]
mod shop {
    #[foreign]
    use std::net::IpAddr;
    use std::time::Duration;

    use crate::{AgentId, Context, List, Map};

    #[derive(Default)]
    pub struct Shop {
        text: String,
        owner: Option<AgentId>,
        items: List<u64>,
        hosts: Map<String, IpAddr>,
    }

    impl Shop {
        #[internal]
        pub fn stock(&mut self, count: u64) -> u64 {
            self.items.extend(0..count);
            self.items.len()
        }

        pub fn note(&mut self, cx: &mut Context<Self>, text: String) {
            self.text.push_str(&text);
            cx.tell(text);
        }

        pub fn connect(&mut self, cx: &mut Context<Self>, name: String) {
            self.owner = Some(cx.id().clone());
            self.hosts.put(name, IpAddr::from([127, 0, 0, 1]));
        }

        pub fn plan(&mut self, cx: &mut Context<Self>, seconds: u64) {
            cx.timer("once").after(Duration::from_secs(seconds)).stock(1);
            cx.timer("daily").every(Duration::from_secs(86_400)).stock(2);
        }

        pub fn order(&mut self, cx: &mut Context<Self>) {
            cx.to::<Shop>("other").stock(1).then(|me| me.ordered()).or_else(|me| me.stock(0));
            cx.deliver("mail", "ordered");
        }

        pub fn ordered(&mut self, #[reply] _count: u64) {}

        pub fn refuse(&mut self) -> Result<(), String> {
            Err("no".to_owned())
        }

        pub fn leave(&mut self, cx: &mut Context<Self>) {
            cx.erase();
        }

        pub fn summary(&self, cx: &Context<Self>) -> String {
            let (hosts, timers) = (Vec::from_iter(self.hosts.iter()), Vec::from_iter(cx.timers().map(|timer| timer.0)));
            let (owner, sum) = (self.owner.as_ref().map(AgentId::to_string), self.items.iter().sum::<u64>());
            format!("{} {owner:?} {} {sum} {hosts:?} {timers:?}", self.text.len(), self.items.len())
        }
    }
}

#[crate::agent("safe")]
mod safe {
    pub struct Safe {}

    impl Safe {
        pub fn open() -> Self {
            Self {}
        }

        pub fn close(&mut self) {}
    }
}

rafted_value::messages! {
    /// An agent whose handlers can run on each replica. It remembers its last caller.
    struct Door { caller: String }
}

impl Agent for Door {
    const MODULE: &'static str = "door";
    type Command = OnTick;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command_from(caller: &Caller, _: Moment, _: &AgentId, _: Option<&Self>, on: OnTick) -> Outcome<Self, ()> {
        Outcome::set(Self { caller: caller.to_string() }, ()).on_tick(on)
    }
}

struct Replica {
    shard: Shard,
    registry: Registry,
    /// The index of the last command.
    index: u64,
}

impl Replica {
    fn new(shard: Shard, index: u64) -> Self {
        let mut registry = Registry::new();
        registry.register::<Shop>().unwrap();
        registry.register::<safe::Safe>().unwrap();
        registry.register::<Door>().unwrap();
        registry.local.learn_versions_from(Box::new(|_| Some(InUse { version: 1, is_held: false, is_known: true })));
        Self { shard, registry, index }
    }

    fn context(registry: &Registry, index: u64, version: u32) -> Context<'_> {
        let time = START.saturating_add(Duration::from_secs(index));
        Context::new(time, index, Some(registry)).with_term(1).with_version(version)
    }

    fn apply(&mut self, version: u32, command: Command) -> ShardReply<AgentReply> {
        self.index += 1;
        self.shard.command_in(&Self::context(&self.registry, self.index, version), command)
    }

    fn snapshot(&self) -> Vec<Vec<u8>> {
        let mut pieces = Vec::new();
        self.shard.write_pieces(&mut PieceWriter::to_list(&mut pieces)).unwrap();
        pieces
    }

    fn ask(&self, query: ShardQuery<AgentQuery>) -> ShardAnswer<AgentAnswer> {
        self.shard.query_in(&Self::context(&self.registry, self.index, Shard::VERSION), query)
    }

    fn get(&self, key: &str, query: AgentQuery) -> Option<AgentAnswer> {
        let ShardAnswer::Got { answer, .. } = self.ask(ShardQuery::Get { key: key.into(), query }) else {
            return None;
        };
        Some(answer)
    }

    fn summary(&self, key: &str) -> Option<String> {
        let query = UserQuery { incarnation: 1, version: 1, query: encode_to_vec(&ShopQuery::Summary {}).unwrap() };
        let AgentAnswer::Answer(answer) = self.get(key, AgentQuery::User(query))? else { return None };
        let ShopAnswer::Summary(summary) = decode(&answer).unwrap() else { panic!() };
        Some(summary)
    }

    fn history(&self, key: &str) -> Answer {
        let query = encode_to_vec(&Query { incarnation: 1, first: 0, end: u64::MAX, limit: 99, counts: true }).unwrap();
        let query = ShardQuery::History(Box::new(HistoryQuery::Read { key: key.into(), query }));
        let ShardAnswer::History(answer) = self.ask(query) else { panic!() };
        let HistoryAnswer::Read(answer) = *answer else { panic!() };
        decode(&answer).unwrap()
    }
}

fn stored(what: &str, kind: &str) -> impl Iterator<Item = (u32, Vec<Vec<u8>>)> {
    let own = samples().filter(move |sample| (sample.forms, sample.what, sample.kind) == (4, what, kind));
    own.map(|sample| (sample.version, sample.pieces))
}

fn read(version: u32, pieces: Vec<Vec<u8>>) -> Shard {
    Shard::read_pieces(version, &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap()
}

/// Replays the log, from its beginning or from its first snapshot, which was taken during a rewind.
fn replay(from_snapshot: bool) -> Replica {
    let (mut replica, mut is_skipping, mut reply) = (Replica::new(Shard::default(), 0), from_snapshot, None);
    for sample in samples().filter(|sample| (sample.forms, sample.what) == (4, "agents")) {
        let (version, pieces, index) = (sample.version, sample.pieces, replica.index);
        match (sample.kind, is_skipping) {
            ("command", true) => replica.index += 1,
            ("snapshot", true) => (replica, is_skipping) = (Replica::new(read(version, pieces), index), false),
            (_, true) => {}
            ("command", _) => {
                reply = Some(replica.apply(version, Shard::upgrade_command(version, &pieces[0]).unwrap()))
            }
            ("reply", _) => assert_eq!(reply.take(), Some(decode(&pieces[0]).unwrap()), "command {index}"),
            _ => assert!(
                replica.snapshot() == Replica::new(read(version, pieces), index).snapshot(),
                "the shard differs after command {index}"
            ),
        }
    }
    replica
}

#[test]
fn the_log_replays_to_the_same_replies_and_snapshots() {
    for from_snapshot in [false, true] {
        check_agents(&replay(from_snapshot));
    }
}

#[test]
fn parked_agents_have_the_same_content() {
    let (version, pieces) = stored("parked", "snapshot").next().unwrap();
    let parked = Replica::new(read(version, pieces), stored("agents", "command").count() as u64);
    assert!(parked.shard.value("q/shop/a").is_none(), "the agent must not be in memory");
    check_agents(&parked);
}

/// Checks the agents at the end of the log.
fn check_agents(replica: &Replica) {
    let summary = r#"1500 Some("q/shop/a") 70 2415 [("web", 127.0.0.1)] ["daily"]"#;
    assert_eq!(replica.summary("q/shop/a").as_deref(), Some(summary), "the agent is rewound, and `once` has fired");
    assert_eq!(replica.summary("q/shop/restored").as_deref(), Some(r#"0 None 3 3 [] []"#));
    for erased in ["q/shop/left", "q/shop/erased"] {
        assert_eq!((replica.summary(erased), replica.history(erased).changes), (None, 0));
    }

    let told = AgentQuery::Told { incarnation: 1, after: Box::new((0, 0)) };
    let Some(AgentAnswer::Told(feed)) = replica.get("q/shop/b", told) else { panic!() };
    let messages = Vec::from_iter(feed.messages().filter_map(|told| crate::agent::listeners::read::<String>(&told)));
    assert_eq!(messages, ["x", "y", "z"].map(|letter| letter.repeat(400)));

    let Some(AgentAnswer::Effects { outbox: Some(outbox), .. }) = replica.get("q/shop/b", AgentQuery::Effects) else {
        panic!()
    };
    let lanes = Vec::from_iter(outbox.waiting.iter().map(|effect| effect.kind.lane()));
    assert_eq!(lanes, ["answer:q/shop/b", "q/shop/other", "mail", "answer:q/shop/asking"]);
    assert!(outbox.waiting[1].kind.follow_ups().then.is_some() && outbox.was_lossless());
    assert_eq!(Vec::from_iter(outbox.dead.iter().map(|letter| letter.id())), ["0781042dd8c5488a"]);

    let shop = replica.history("q/shop/a");
    let causes = Vec::from_iter(shop.shown.iter().map(|shown| shown.entry.reason.cause));
    assert!(matches!(causes[..], [Cause::Rewind(_), .., Cause::Command]) && causes.contains(&Cause::Timer));
    assert!(shop.shown.iter().all(|shown| shown.after.as_ref().is_some_and(|state| state.bytes.is_some())));
    let rows = shop.shown.iter().flat_map(|shown| &shown.entry.details).flat_map(|details| &details.rows);
    assert_eq!(rows.filter(|row| row.collection == "hosts").count(), 2);

    let door = replica.history("q/door/d").shown.into_iter().rev().map(|shown| shown.entry.reason);
    let door = Vec::from_iter(door.map(|reason| (reason.cause, reason.sender.map(|sender| sender.map(|it| *it)))));
    let command = |sender| (Cause::Command, sender);
    let expected = [
        command(Some(Some(Sender::User("a user with a long name".into())))),
        command(Some(Some(Sender::Agent("q/shop/a".into())))),
        command(None),
        command(Some(None)),
        command(Some(None)),
        (Cause::Expiry, None),
    ];
    assert_eq!(door, expected);
}

#[test]
fn the_log_has_each_new_command_and_reply() {
    let commands = stored("agents", "command").flat_map(|(_, pieces)| match decode(&pieces[0]).unwrap() {
        Command::Run(run) => vec![run.command],
        Command::Timeouts { keys, .. } => keys.into_iter().filter_map(|due| due.command).collect(),
        _ => Vec::new(),
    });
    let commands = format!("{:?}", Vec::from_iter(commands));
    let new = "Repair WithoutGrowth DecidedWithRows TimeoutWithRows OrElse Recorded Rewind Erase Asking";
    new.split(' ').for_each(|name| assert!(commands.contains(name), "{name}"));

    let replies = Vec::from_iter(stored("agents", "reply").filter_map(|(_, pieces)| {
        if let ShardReply::<AgentReply>::Ran(ran) = decode(&pieces[0]).unwrap() { Some(ran.reply) } else { None }
    }));
    let refused = [Refusal::WouldGrow, Refusal::NotFound, Refusal::Exists, Refusal::Rewinding].map(AgentReply::Refused);
    let rewound = [Rewound::Running, Rewound::Done, Rewound::Unchanged, Rewound::Changed].map(AgentReply::Rewound);
    refused.iter().chain(&rewound).for_each(|reply| assert!(replies.contains(reply), "{reply:?}"));
    assert!(replies.iter().any(|reply| matches!(reply, AgentReply::Declined(_))));
    assert!(replies.iter().any(|reply| matches!(reply, AgentReply::Buried { buried, .. } if buried.letters == 1)));
}

#[test]
fn cells_keep_the_stage_of_their_rewind() {
    let cells = stored("cell", "value").map(|(_, pieces)| decode::<AgentCell>(&pieces[0]).unwrap());
    let stages = Vec::from_iter(cells.map(|cell| cell.rewinding().unwrap().stage.clone()));
    assert!(matches!(stages[..], [Stage::Copying(_), Stage::Undoing(_), Stage::Timers(_)]), "{stages:?}");
}

#[test]
fn the_blocks_of_a_backup_keep_their_content() {
    let file = stored("backup", "file").next().unwrap().1.remove(0);
    let content = blocks(&file).filter_map(|block| match block {
        Block::Quotas(quotas) => Some(String::from_utf8(quotas[0].1.clone()).unwrap()),
        Block::Agents { version, agents } => Some(format!("{} agents in version {version}", agents.len())),
        Block::Requests { keyspace, requests } => Some(format!("{} in {keyspace}", requests.iter().count())),
        _ => None,
    });
    let expected = [r#"{"limit":5,"max_bytes":1000000}"#, "9 agents in version 5", "2 in agents", "1 in demo"];
    assert_eq!(Vec::from_iter(content), expected);

    let (_, pieces) = stored("block", "value").next().unwrap();
    let Block::Rows { agent, rows, .. } = Block::from_bytes(&pieces[0]).unwrap() else { panic!() };
    assert_eq!((&agent[..], rows.iter().count()), ("q/shop/source", 3));
}

#[test]
fn parked_keys_keep_their_values_and_expiries() {
    let (version, pieces) = stored("keys", "snapshot").next().unwrap();
    let keys =
        raft_kv::Shard::<Blob>::read_pieces(version, &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap();
    for (key, expected) in [("kept", b"one"), ("brief", b"two")] {
        let found = keys.query(ShardQuery::Get { key: key.into(), query: () });
        assert!(keys.value(key).is_none() && matches!(found, ShardAnswer::Got { answer, .. } if answer == expected));
    }
    let due = |seconds| keys.due(START.saturating_add(Duration::from_secs(seconds)));
    assert_eq!([due(62), due(63)], [0, 1]);
}
