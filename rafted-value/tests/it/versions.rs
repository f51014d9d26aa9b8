//! Tests with two versions of a value in one group. The group is upgraded node by node while commands run, and cannot
//! be downgraded by accident. An older or newer *program* is simulated by starting a node with a different value type.

use std::time::Duration;

use rafted_value::encoded::{decode_reply, encode_command};
use rafted_value::error::{MembersError, NotHappened, StartError};
use rafted_value::hosting::{ProposeError, ValueFactory};
use rafted_value::{
    CommandError, Context, Forms, GroupConfig, PieceError, PieceWriter, Role, UpgradeError, Value, decode, encode,
};

use crate::cluster::{Cluster, GROUP, TIMEOUT, eventually, wall};

/// The length of an encoded command's header, which precedes the user's command.
const HEADER_BYTES: usize = 64;
const THREE: [&str; 3] = ["n1", "n2", "n3"];

rafted_value::messages! {
    #[derive(Default)]
    pub struct Old { added: Vec<i64> }
    pub enum OldCommand { Add(i64) }
    #[derive(Default)]
    pub struct New { names: Vec<String>, added: Vec<i64> }
    pub enum NewCommand { Name(String), Add(i64) }
    #[derive(Default)]
    pub struct NoOlderFormat { added: Vec<i64>, more: u64 }
    #[derive(Default)]
    pub struct Outgrown { added: Vec<i64>, more: u64 }
    #[derive(Default)]
    pub struct Tenfold { added: Vec<i64>, more: u64 }
    #[derive(Default)]
    pub struct Floored { added: Vec<i64> }
}

/// Implements the commands and queries of [`Old`], for `Old` and for the values that behave like it.
macro_rules! adds {
    () => {
        type Command = OldCommand;
        type Reply = u64;
        type Query = ();
        type Answer = u64;

        fn command(&mut self, OldCommand::Add(n): OldCommand) -> u64 {
            self.added.push(n);
            self.added.len() as u64
        }

        fn query(&self, (): ()) -> u64 {
            self.added.len() as u64
        }
    };
}

impl Value for Old {
    const RUNS_ON_LEADER: bool = false;
    adds!();
}

/// Like a built-in value, whose version 1 is older than the previous release.
impl Value for Floored {
    const RUNS_ON_LEADER: bool = false;
    const VERSION: u32 = 2;
    adds!();

    fn version_in(forms: u32) -> u32 {
        if forms >= Forms::OLDEST { 2 } else { 1 }
    }

    fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        Ok(decode(bytes)?)
    }

    fn upgrade_command(_: u32, bytes: &[u8]) -> Result<OldCommand, UpgradeError> {
        Ok(decode(bytes)?)
    }
}

impl Value for New {
    const RUNS_ON_LEADER: bool = false;
    const VERSION: u32 = 2;
    type Command = NewCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(&mut self, command: NewCommand) -> u64 {
        match command {
            NewCommand::Name(name) => self.names.push(name),
            NewCommand::Add(n) => self.added.push(n),
        }
        self.added.len() as u64
    }

    fn query(&self, (): ()) -> u64 {
        self.added.len() as u64
    }

    /// Version 2 may be written once the upgrade from the previous release is released.
    fn version_in(forms: u32) -> u32 {
        if forms > Forms::OLDEST { 2 } else { 1 }
    }

    fn write_pieces_as(&self, version: u32, pieces: &mut PieceWriter<'_>) -> Result<bool, PieceError> {
        match version {
            1 if self.names.is_empty() => pieces.write(&Old { added: self.added.clone() })?,
            2 => self.write_pieces(pieces)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn upgrade(version: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        match version {
            1 => Ok(Self { names: Vec::new(), added: decode::<Old>(bytes)?.added }),
            found => Err(UpgradeError::UnknownVersion { found, known: 2 }),
        }
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<NewCommand, UpgradeError> {
        match version {
            1 => {
                let OldCommand::Add(n) = decode(bytes)?;
                Ok(NewCommand::Add(n))
            }
            found => Err(UpgradeError::UnknownVersion { found, known: 2 }),
        }
    }

    fn downgrade_command(version: u32, command: &NewCommand) -> Option<Vec<u8>> {
        match (version, command) {
            (1, NewCommand::Add(n)) => encode(&OldCommand::Add(*n)).ok().map(|bytes| bytes.to_vec()),
            _ => None,
        }
    }
}

/// Implements a later version of [`Old`].
macro_rules! later {
    ($value:ty, $($writer:item)*) => {
        impl Value for $value {
            const RUNS_ON_LEADER: bool = false;
            const VERSION: u32 = 2;
            adds!();

            fn version_in(forms: u32) -> u32 {
                if forms > Forms::OLDEST { 2 } else { 1 }
            }

            fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
                Ok(Self { added: decode::<Old>(bytes)?.added, more: 0 })
            }

            fn upgrade_command(_: u32, bytes: &[u8]) -> Result<OldCommand, UpgradeError> {
                Ok(decode(bytes)?)
            }

            fn downgrade_command(_: u32, command: &OldCommand) -> Option<Vec<u8>> {
                encode(command).ok().map(|bytes| bytes.to_vec())
            }

            $($writer)*
        }
    };
}

// This version cannot write the older format.
later!(NoOlderFormat,);
// This version can write only an empty value in the older format.
later!(
    Outgrown,
    fn write_pieces_as(&self, version: u32, pieces: &mut PieceWriter<'_>) -> Result<bool, PieceError> {
        match version {
            1 if self.added.is_empty() => pieces.write(&Old::default())?,
            1 => return Err(PieceError::Failed("it is larger than it was".to_owned())),
            _ => self.write_pieces(pieces)?,
        }
        Ok(true)
    }
);

// For a command that was written in version 2, this version adds ten times the command's number. For an older command,
// it adds the number itself.
later!(
    Tenfold,
    fn command_in(&mut self, context: &Context<'_>, OldCommand::Add(n): OldCommand) -> u64 {
        let is_new = context.written_version() >= Some(Self::VERSION);
        self.command(OldCommand::Add(if is_new { n * 10 } else { n }))
    }
);

rafted_value::messages! {
    #[derive(Default)]
    pub struct Kept { added: Vec<i64> }
}

/// A value like [`Old`] that declares, with `keep_log`, that older programs cannot read its snapshots.
impl Value for Kept {
    const RUNS_ON_LEADER: bool = false;
    adds!();

    fn command_in(&mut self, context: &Context<'_>, command: OldCommand) -> u64 {
        context.keep_log();
        self.command(command)
    }
}

async fn send<V: Value<Reply = u64>>(cluster: &Cluster, at: &str, command: V::Command) -> Result<u64, CommandError> {
    let open = cluster.session.open(wall(), TIMEOUT).await;
    let client = cluster.client(at);
    let reply = client.typed_command::<V>(GROUP, &command, Some(open.id()), 0, TIMEOUT).await?;
    Ok(decode_reply::<V>(&reply).unwrap())
}

/// Returns the numbers that a node has applied, whether its value is `Old`, `New`, `NoOlderFormat` or `Tenfold`.
fn local(cluster: &Cluster, name: &str) -> Vec<i64> {
    let replica = &cluster.nodes[name].replica;
    let old = replica.read_local(|value: &Old, _| value.added.clone());
    let new = old.or_else(|| replica.read_local(|value: &New, _| value.added.clone()));
    let no_older_format = new.or_else(|| replica.read_local(|value: &NoOlderFormat, _| value.added.clone()));
    no_older_format.or_else(|| replica.read_local(|value: &Tenfold, _| value.added.clone())).unwrap()
}

fn old() -> ValueFactory {
    ValueFactory::of::<Old>(None)
}

fn new() -> ValueFactory {
    ValueFactory::of::<New>(None)
}

fn small_snapshots() -> GroupConfig {
    GroupConfig::default().with_snapshot_after_entries(20).unwrap()
}

/// Sends commands of both versions from every node. While a member runs the older program, the newer commands are
/// converted to the older format.
async fn add_from_everywhere(cluster: &Cluster, expected: &mut Vec<i64>) {
    for name in THREE {
        for _ in 0..5 {
            let next = expected.len() as i64;
            assert_eq!(send::<Old>(cluster, name, OldCommand::Add(next)).await.unwrap(), next as u64 + 1);
            assert_eq!(send::<New>(cluster, name, NewCommand::Add(next + 1)).await.unwrap(), next as u64 + 2);
            expected.extend([next, next + 1]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_upgraded_node_by_node_under_commands_and_not_downgraded() {
    let mut cluster = Cluster::durable_as(&THREE, small_snapshots(), old()).await;
    let mut expected = Vec::new();
    add_from_everywhere(&cluster, &mut expected).await;
    let snapshots = || THREE.iter().all(|name| cluster.nodes[*name].replica.status().snapshot.is_some());
    eventually("the old program takes snapshots", snapshots).await;
    for (upgraded, name) in THREE.into_iter().enumerate() {
        cluster.stop(name).await;
        cluster.start_as(name, new()).await.unwrap();
        add_from_everywhere(&cluster, &mut expected).await;
        if upgraded < 2 {
            loop {
                let refused = send::<New>(&cluster, name, NewCommand::Name("x".into())).await.unwrap_err();
                let CommandError::NotHappened(NotHappened::VersionNotReadable { version, readable, lagging, .. }) =
                    &refused
                else {
                    panic!("{refused}");
                };
                assert!(*version == 2 && !lagging.is_empty() && refused.is_retryable());
                // Retry if needed: the leader may still have cached the old version of the member that was upgraded
                // last.
                if lagging.iter().all(|name| THREE[upgraded + 1..].contains(&name.as_str())) {
                    assert_eq!(*readable, Some(1));
                    break;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
    // Retry if needed: the leader may still have cached the old version of the member that was upgraded last.
    let mut named = send::<New>(&cluster, "n1", NewCommand::Name("x".into())).await;
    while let Err(CommandError::NotHappened(NotHappened::VersionNotReadable { .. })) = named {
        tokio::time::sleep(Duration::from_millis(20)).await;
        named = send::<New>(&cluster, "n1", NewCommand::Name("x".into())).await;
    }
    assert_eq!(named.unwrap() as usize, expected.len());
    add_from_everywhere(&cluster, &mut expected).await;
    for name in THREE {
        eventually("all members catch up", || local(&cluster, name) == expected).await;
        let names = cluster.nodes[name].replica.read_local(|value: &New, _| value.names.clone());
        assert_eq!(names.unwrap(), ["x"]);
    }
    // The old program must refuse to start, report why, and leave the data intact. In the first iteration, the old
    // program finds the new version in the log. In the second, it finds that version in a snapshot.
    for by in ["log", "snapshot"] {
        if by == "snapshot" {
            // Wait for a snapshot that covers all applied entries. The latest snapshot may already do so.
            let applied = cluster.nodes["n2"].replica.status().applied;
            cluster.nodes["n2"].replica.snapshot().await;
            eventually("a snapshot", || cluster.nodes["n2"].replica.status().snapshot >= applied).await;
        }
        cluster.stop("n2").await;
        let error = cluster.start_as("n2", old()).await.unwrap_err();
        assert!(matches!(error, StartError::Unreadable { .. }), "new version in the {by}: {error}");
        let message = error.to_string();
        assert!(
            message.contains("version 2") && message.contains("run the newer program"),
            "new version in the {by}: {message}"
        );
        cluster.start_as("n2", new()).await.unwrap();
        eventually("n2's data is intact", || local(&cluster, "n2") == expected).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_has_changed_holds_on_all_replicas_from_the_same_command_on() {
    let mut cluster = Cluster::durable_as(&THREE, GroupConfig::default(), old()).await;
    for name in THREE {
        // A restarted member replays the whole log with its new program. The old commands must still add 1, not 10.
        assert!(
            local(&cluster, name).iter().all(|added| *added == 1),
            "the old rule must apply while a member runs the older program"
        );
        cluster.stop(name).await;
        cluster.start_as(name, ValueFactory::of::<Tenfold>(None)).await.unwrap();
        send::<Tenfold>(&cluster, name, OldCommand::Add(1)).await.unwrap();
    }
    while local(&cluster, "n1").last() != Some(&10) {
        send::<Tenfold>(&cluster, "n1", OldCommand::Add(1)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let all = local(&cluster, "n1");
    assert!(all.is_sorted(), "{all:?}");
    cluster.stop("n2").await;
    cluster.start_as("n2", ValueFactory::of::<Tenfold>(None)).await.unwrap();
    for name in THREE {
        eventually("all members have the same value", || local(&cluster, name) == all).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_program_takes_no_entry_and_no_snapshot_that_it_cannot_read_and_neither_stops_nor_differs() {
    for by_snapshot in [false, true] {
        let mut cluster = Cluster::durable_as(&THREE, small_snapshots(), new()).await;
        send::<Old>(&cluster, "n1", OldCommand::Add(0)).await.unwrap();
        for n in 1..=if by_snapshot { 60 } else { 3 } {
            send::<New>(&cluster, "n1", NewCommand::Add(n)).await.unwrap();
        }
        let expected = local(&cluster, &cluster.wait_leader().await);
        cluster.start_as("n4", old()).await.unwrap();
        let leader = cluster.wait_leader().await;
        let id = cluster.nodes["n4"].replica.spec().replica;
        let replica = cluster.nodes[&leader].replica.clone();
        replica.add_learner(id, cluster.member("n4"), replica.status().members.position).await.unwrap();
        let mut voters = replica.status().members.voter_ids();
        voters.insert(id);
        let tried = cluster.hub.sent(&leader, "n4");
        eventually("the leader keeps sending to n4", || cluster.hub.sent(&leader, "n4") > tried + 10).await;
        let status = cluster.nodes["n4"].replica.status();
        assert_eq!(status.role, Role::Learner);
        assert!(expected.starts_with(&local(&cluster, "n4")) && local(&cluster, "n4").len() <= 1);
        // Whether or not n4 becomes a voter, it must not block the group. Once n4 runs the newer program, it must catch
        // up.
        let changed = replica.change_voters(voters, replica.status().members.position, 0).await;
        assert!(matches!(changed, Ok(()) | Err(MembersError::NotAllowed(_))), "{changed:?}");
        send::<New>(&cluster, "n2", NewCommand::Add(99)).await.unwrap();
        cluster.stop("n4").await;
        cluster.start_as("n4", new()).await.unwrap();
        let all = local(&cluster, &cluster.wait_leader().await);
        eventually("n4 catches up", || local(&cluster, "n4") == all).await;
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_a_newer_program_is_refused_before_its_first_byte() {
    let mut cluster = Cluster::durable_as(&THREE, small_snapshots(), new()).await;
    // Only the newer program can read the first command, so the snapshot has the newer format. Both programs can read
    // the later commands, so the snapshot is the only thing that n4 cannot read.
    send::<New>(&cluster, "n1", NewCommand::Add(0)).await.unwrap();
    for n in 1..60 {
        send::<Old>(&cluster, "n1", OldCommand::Add(n)).await.unwrap();
    }
    cluster.start_as("n4", old()).await.unwrap();
    let leader = cluster.wait_leader().await;
    let id = cluster.nodes["n4"].replica.spec().replica;
    let replica = cluster.nodes[&leader].replica.clone();
    replica.add_learner(id, cluster.member("n4"), replica.status().members.position).await.unwrap();
    eventually("n4 refuses the snapshot", || cluster.hub.unreadable(&leader, "n4") > 0).await;
    send::<Old>(&cluster, "n2", OldCommand::Add(60)).await.unwrap();
    assert_eq!(cluster.hub.bodies(&leader, "n4"), 0);
    cluster.stop("n4").await;
    cluster.start_as("n4", new()).await.unwrap();
    let all = local(&cluster, &cluster.wait_leader().await);
    eventually("n4 catches up with the newer program", || local(&cluster, "n4") == all).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_that_are_no_command_are_not_logged_so_that_no_later_program_meets_them() {
    let mut cluster = Cluster::durable_as(&THREE, GroupConfig::default(), old()).await;
    send::<Old>(&cluster, "n1", OldCommand::Add(1)).await.unwrap();
    let leader = cluster.wait_leader().await;
    let last = |cluster: &Cluster| cluster.nodes[&leader].replica.status().last_log_index;
    let before = last(&cluster);
    for length in [0, 1, 15, 16, 40] {
        let mut bytes = encode_command::<Old>(&OldCommand::Add(2), None, 0).unwrap()[..HEADER_BYTES].to_vec();
        bytes.resize(HEADER_BYTES + length, 0xA5);
        let refused = cluster.client("n2").command(GROUP, bytes.into(), TIMEOUT).await.unwrap_err();
        assert!(matches!(refused, CommandError::NotHappened(NotHappened::Malformed(_))), "{length}: {refused}");
    }
    assert_eq!(last(&cluster), before, "malformed commands must not be logged");
    for name in THREE {
        cluster.stop(name).await;
    }
    for name in THREE {
        cluster.start_as(name, new()).await.unwrap();
    }
    assert_eq!(send::<New>(&cluster, "n3", NewCommand::Add(2)).await.unwrap(), 2);
    cluster.shutdown().await;
}

/// Locks a node's value until the returned sender is dropped, so that the node cannot apply entries.
async fn hold(cluster: &Cluster, name: &str) -> std::sync::mpsc::Sender<()> {
    let replica = cluster.nodes[name].replica.clone();
    let (holds, held) = tokio::sync::oneshot::channel();
    let (release, released) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        replica.read_local(|_: &New, _| {
            holds.send(()).unwrap();
            // `recv` returns when the sender is dropped.
            let _ = released.recv();
        })
    });
    held.await.unwrap();
    release
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_checks_versions_against_all_committed_entries() {
    for (case, is_new_in_use) in [("n2 has applied no command", false), ("n2 has applied only old commands", true)] {
        let mut cluster = Cluster::durable_as(&THREE, GroupConfig::default(), old()).await;
        for name in if is_new_in_use { &THREE[..] } else { &THREE[..2] } {
            cluster.stop(name).await;
            cluster.start_as(name, new()).await.unwrap();
        }
        cluster.lead("n1").await;
        if is_new_in_use {
            send::<Old>(&cluster, "n1", OldCommand::Add(0)).await.unwrap();
            eventually("n2 applies the command", || local(&cluster, "n2") == [0]).await;
        }
        let held = hold(&cluster, "n2").await;
        if is_new_in_use {
            send::<New>(&cluster, "n1", NewCommand::Name("x".into())).await.unwrap();
        } else {
            send::<Old>(&cluster, "n1", OldCommand::Add(1)).await.unwrap();
        }
        let last = |name: &str| cluster.nodes[name].replica.status().last_log_index;
        eventually("n2 logs the command", || last("n2") == last("n1")).await;
        cluster.hub.isolate("n3", &THREE);
        cluster.lead("n2").await;
        let before = last("n2");
        let command = encode_command::<New>(&NewCommand::Name("y".into()), None, 0).unwrap();
        let mut proposed = Box::pin(cluster.nodes["n2"].replica.propose(command, TIMEOUT));
        let soon = tokio::time::timeout(Duration::from_millis(400), &mut proposed).await;
        assert!(
            soon.is_err() && last("n2") == before,
            "{case}: n2 checked the version before it had applied its log: {soon:?}"
        );
        drop(held);
        match (&mut proposed).await {
            Ok(_) => assert!(is_new_in_use, "{case}: accepted, although n3 runs the old program"),
            Err(refused) => {
                assert!(!is_new_in_use, "{case}: {refused:?}");
                let ProposeError::Command(CommandError::NotHappened(refused)) = refused else { panic!("{refused:?}") };
                let NotHappened::VersionNotReadable { readable, lagging, .. } = refused else { panic!("{refused:?}") };
                assert_eq!((readable, lagging), (Some(1), vec!["n3".to_owned()]), "{case}");
            }
        }
        drop(proposed);
        cluster.hub.heal();
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_a_version_in_use_do_not_wait_for_a_silent_member() {
    let mut cluster = Cluster::durable_as(&THREE, GroupConfig::default(), old()).await;
    send::<Old>(&cluster, "n1", OldCommand::Add(0)).await.unwrap();
    // After their restart, n1 and n2 do not know which versions the other members can read.
    for name in ["n1", "n2"] {
        cluster.stop(name).await;
        cluster.start_as(name, new()).await.unwrap();
    }
    cluster.lead("n1").await;
    cluster.hub.silence("n1", "n3");
    let leader = cluster.nodes["n1"].replica.clone();
    let command = encode_command::<New>(&NewCommand::Name("x".into()), None, 0).unwrap();
    let mut new = Box::pin(leader.propose(command, TIMEOUT));
    assert!(futures_util::poll!(&mut new).is_pending());
    let mut passed = 0;
    let refused = loop {
        let command = encode_command::<Old>(&OldCommand::Add(1), None, 0).unwrap();
        tokio::select! {
            biased;
            refused = &mut new => break refused.unwrap_err(),
            added = leader.propose(command, TIMEOUT) => drop(added.unwrap()),
        }
        passed += 1;
    };
    let refusal = CommandError::NotHappened(NotHappened::VersionNotReadable {
        group: GROUP.into(),
        version: 2,
        readable: Some(1),
        lagging: vec!["n3".into()],
    });
    assert_eq!(refused, ProposeError::Command(refusal));
    assert!(passed > 0, "the older commands waited for n3");
    drop(new);
    cluster.hub.heal();
    cluster.shutdown().await;
}

/// Restarts every node with another program, one after another, while commands run.
async fn roll(cluster: &mut Cluster, program: &ValueFactory, expected: &mut Vec<i64>) {
    for name in THREE {
        cluster.stop(name).await;
        cluster.start_as(name, program.clone()).await.unwrap();
        for _ in 0..20 {
            let next = expected.len() as i64;
            assert_eq!(send::<Old>(cluster, name, OldCommand::Add(next)).await.unwrap(), next as u64 + 1);
            expected.push(next);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_upgrade_can_be_taken_back_until_the_new_forms_are_written() {
    let mut cluster = Cluster::durable_as(&THREE, small_snapshots(), old()).await;
    let (mut expected, forms) = (Vec::new(), Forms::new(Forms::OLDEST));
    let program = new().with_forms(forms.clone());
    for _ in 0..2 {
        roll(&mut cluster, &program, &mut expected).await;
        for name in THREE {
            let applied = cluster.nodes[name].replica.status().applied;
            cluster.nodes[name].replica.snapshot().await;
            eventually("the new program takes a snapshot", || cluster.nodes[name].replica.status().snapshot >= applied)
                .await;
        }
        let refused = send::<New>(&cluster, "n1", NewCommand::Name("x".into())).await.unwrap_err();
        assert!(refused.to_string().contains("before their upgrade is released"), "{refused}");
        roll(&mut cluster, &old(), &mut expected).await;
    }
    roll(&mut cluster, &program, &mut expected).await;
    forms.raise(Forms::NEWEST);
    let named = loop {
        match send::<New>(&cluster, "n1", NewCommand::Name("x".into())).await {
            // Retry, because the leader may still have cached the versions that the members reported earlier.
            Err(CommandError::NotHappened(NotHappened::VersionNotReadable { .. })) => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            named => break named,
        }
    };
    assert_eq!(named.unwrap() as usize, expected.len());
    let applied = |name: &str| cluster.nodes[name].replica.status().applied;
    let last = THREE.into_iter().map(applied).max().unwrap();
    for name in THREE {
        eventually("all members catch up", || applied(name) >= last && local(&cluster, name) == expected).await;
    }
    cluster.stop("n2").await;
    let error = cluster.start_as("n2", old()).await.unwrap_err();
    assert!(matches!(error, StartError::Unreadable { .. }), "{error}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_without_an_older_format_keeps_its_log_up_to_the_limit() {
    let (no_older_format, outgrown) = (ValueFactory::of::<NoOlderFormat>(None), ValueFactory::of::<Outgrown>(None));
    let (held, full) = (|| Forms::new(Forms::OLDEST), || Forms::new(Forms::OLDEST).with_max_kept_log_bytes(0));
    let rows = [
        ("no writer", &no_older_format, held(), true),
        ("no writer, and no room", &no_older_format, full(), false),
        ("no writer, and no downgrade", &no_older_format, Forms::default(), false),
        ("a writer that fails", &outgrown, held(), true),
        ("a writer that fails, and no room", &outgrown, full(), false),
        ("a writer that fails, and no downgrade", &outgrown, Forms::default(), false),
    ];
    for (case, later, forms, is_kept) in rows {
        let mut cluster = Cluster::durable_as(&["n1"], small_snapshots(), old()).await;
        let mut expected = Vec::new();
        cluster.stop("n1").await;
        cluster.start_as("n1", later.clone().with_forms(forms.clone())).await.unwrap();
        for n in 0..50 {
            send::<Old>(&cluster, "n1", OldCommand::Add(n)).await.unwrap();
            expected.push(n);
        }
        if is_kept {
            eventually(case, || forms.keeping_log() == [GROUP]).await;
            assert_eq!(cluster.nodes["n1"].replica.status().snapshot, None, "{case}");
        } else {
            eventually(case, || cluster.nodes["n1"].replica.status().snapshot.is_some()).await;
        }
        cluster.stop("n1").await;
        assert!(forms.keeping_log().is_empty(), "{case}: a stopped group must not be listed as keeping its log");
        match cluster.start_as("n1", old()).await {
            Ok(()) => eventually(case, || is_kept && local(&cluster, "n1") == expected).await,
            Err(error) => assert!(!is_kept && matches!(error, StartError::Unreadable { .. }), "{case}: {error}"),
        }
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_stay_readable_for_older_programs_while_a_downgrade_is_possible() {
    let forms = Forms::default();
    forms.hold(true);
    let program = ValueFactory::of::<Kept>(None).with_forms(forms.clone());
    let mut cluster = Cluster::durable_as(&["n1"], small_snapshots(), program.clone()).await;
    for n in 0..50 {
        send::<Kept>(&cluster, "n1", OldCommand::Add(n)).await.unwrap();
    }
    eventually("the kept log is reported", || forms.keeping_log() == [GROUP] && forms.kept_log_bytes() > 0).await;
    assert_eq!(cluster.nodes["n1"].replica.status().snapshot, None);
    cluster.stop("n1").await;
    forms.hold(false);
    cluster.start_as("n1", program).await.unwrap();
    eventually("a snapshot", || cluster.nodes["n1"].replica.status().snapshot.is_some()).await;
    assert!(forms.keeping_log().is_empty());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_floor_changes_nothing_until_it_is_reached_and_then_needs_no_missing_member() {
    let mut cluster = Cluster::durable_as(&THREE, small_snapshots(), old()).await;
    send::<Old>(&cluster, "n1", OldCommand::Add(0)).await.unwrap();
    for name in THREE {
        cluster.stop(name).await;
    }
    let forms = Forms::new(Forms::FIRST);
    forms.hold(true);
    for name in ["n1", "n2"] {
        cluster.start_as(name, ValueFactory::of::<Floored>(None).with_forms(forms.clone())).await.unwrap();
    }
    for n in 1..50 {
        send::<Old>(&cluster, "n1", OldCommand::Add(n)).await.unwrap();
    }
    let refused = send::<Floored>(&cluster, "n1", OldCommand::Add(50)).await;
    assert!(matches!(refused, Err(CommandError::NotHappened(NotHappened::VersionNotReadable { .. }))), "{refused:?}");
    let snapshot = || cluster.nodes["n1"].replica.status().snapshot;
    assert_eq!((snapshot(), forms.keeping_log()), (None, Vec::new()));

    forms.raise(Forms::OLDEST);
    for n in 50..100 {
        assert_eq!(send::<Floored>(&cluster, "n1", OldCommand::Add(n)).await, Ok(n as u64 + 1));
    }
    eventually("a snapshot is taken", || snapshot().is_some()).await;
    cluster.shutdown().await;
}
