//! Several releases of an invoice service. Marked changes go out node by node, and unmarked ones are refused.

use bytes::Bytes;
use rafted_value::encoded::{CommandId, answer_fingerprint, encode_command, reply_of, send_query};
use rafted_value::error::{NotHappened, QueryError, StartError};
use rafted_value::hosting::ValueFactory;
use rafted_value::rkyv::{self, rancor, with};
use rafted_value::{Candidate, CommandError, Decider, Decision, GroupConfig, Replica, Round, Value};

use crate::cluster::{Cluster, GROUP, TIMEOUT, WAIT, eventually, wall};
use crate::site::Site;

const THREE: [&str; 3] = ["n1", "n2", "n3"];

/// The state is also the reply and the answer, so each of its changes affects those, too.
macro_rules! release {
    ($name:ident, { $($field:tt)* }, { $($variant:tt)* }, { $($versions:tt)* }, $more:expr) => {
        mod $name {
            rafted_value::messages! {
                #[derive(Default)]
                pub struct Numbers { pub last: u64, $($field)* }
                pub enum Command { Take(u32), Nothing, $($variant)* }
            }

            impl rafted_value::Value for Numbers {
                const RUNS_ON_LEADER: bool = false;
                $($versions)*
                type Command = Command;
                type Reply = Self;
                type Query = ();
                type Answer = Self;

                fn command(&mut self, command: Command) -> Self {
                    if let Command::Take(count) = command {
                        self.last += u64::from(count);
                    }
                    let more: fn(&mut Self, Command) = $more;
                    more(self, command);
                    self.clone()
                }

                fn query(&self, (): ()) -> Self {
                    self.clone()
                }
            }
        }
    };
}

release!(first, {}, {}, {}, |_, _| ());
release!(unmarked, { pub voided: u64 }, { Void(String) }, {}, |_, _| ());
// `Nothing` breaks the rule that an old command must not set a new field.
release!(marked, { #[since(2)] pub voided: u64 }, { #[since(2)] Void(String) }, { rafted_value::versions!(); },
    |numbers, command| numbers.voided += u64::from(!matches!(command, Command::Take(_))));
release!(abandoned, { #[since(2, default = 5)] pub step: u8 }, {}, { rafted_value::versions!(); }, |_, _| ());
release!(retired, { pub voided: u64 }, { Void(String) }, { rafted_value::versions!(2..); }, |_, _| ());
release!(
    foreign,
    {},
    {
        Send {
            #[foreign]
            to: String,
        }
    },
    {},
    |_, _| ()
);

/// A command that passes the validation with any number, but cannot be deserialized with a zero.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
struct Amount(#[rkyv(with = NotZero)] u8);

struct NotZero;

impl with::ArchiveWith<u8> for NotZero {
    type Archived = u8;
    type Resolver = ();

    fn resolve_with(number: &u8, (): (), out: rkyv::Place<u8>) {
        out.write(*number);
    }
}

impl<S: rancor::Fallible + ?Sized> with::SerializeWith<u8, S> for NotZero {
    fn serialize_with(_: &u8, _: &mut S) -> Result<(), S::Error> {
        Ok(())
    }
}

impl<D: rancor::Fallible<Error: rancor::Source> + ?Sized> with::DeserializeWith<u8, u8, D> for NotZero {
    fn deserialize_with(number: &u8, _: &mut D) -> Result<u8, D::Error> {
        std::num::NonZeroU8::try_from(*number).map(u8::from).map_err(rancor::Source::new)
    }
}

/// These programs store the same types.
macro_rules! total {
    ($name:ident, $query:ty, $decider:expr) => {
        rafted_value::messages! { #[derive(Default)] struct $name { sum: u8 } }

        impl Value for $name {
            type Command = Amount;
            type Reply = u8;
            type Query = $query;
            type Answer = u8;

            fn command(&mut self, Amount(amount): Amount) -> u8 {
                self.sum += amount;
                self.sum
            }

            fn query(&self, _: $query) -> u8 {
                self.sum
            }

            fn decider() -> Option<Box<dyn Decider<Self>>> {
                $decider
            }
        }
    };
}

total!(Total, (), None);
total!(DecidedTotal, String, Some(Box::new(Unchanged)));

struct Unchanged;

impl Decider<DecidedTotal> for Unchanged {
    fn decide(&self, round: &Round<'_, DecidedTotal>, commands: Vec<Candidate<Amount>>) {
        commands.iter().for_each(|command| round.decided(command.place, Decision::Unchanged));
    }
}

async fn send<V: Value>(
    cluster: &Cluster,
    command: V::Command,
    id: Option<CommandId>,
) -> Result<V::Reply, CommandError> {
    let (open, client) = (cluster.session.open(wall(), TIMEOUT).await, cluster.client("n1").typed::<V>());
    reply_of::<V>(&client.typed_command::<V>(GROUP, &command, id.or(Some(open.id())), 0, TIMEOUT).await?)
}

async fn ask<V: Value<Query = ()>>(cluster: &Cluster) -> Result<V::Answer, QueryError> {
    let client = cluster.client("n2").typed::<V>();
    send_query::<V, _>(&(), |query| client.query(GROUP, query, TIMEOUT)).await
}

/// Restarts a node, and makes it the leader. Then takes invoices with both releases, and a snapshot.
async fn replace(cluster: &mut Cluster, name: &str, program: ValueFactory, last: &mut u64) {
    cluster.stop(name).await;
    cluster.start_as(name, program).await.unwrap();
    cluster.lead(name).await;
    assert_eq!(send::<first::Numbers>(cluster, first::Command::Take(1), None).await.unwrap().last, *last + 1);
    assert_eq!(send::<marked::Numbers>(cluster, marked::Command::Take(1), None).await.unwrap().last, *last + 2);
    *last += 2;
    assert_eq!(ask::<first::Numbers>(cluster).await.unwrap().last, *last);
    assert_eq!(ask::<marked::Numbers>(cluster).await.unwrap().last, *last);
    assert!(cluster.nodes[name].replica.rewrite_snapshot().await);
}

#[tokio::test(start_paused = true)]
async fn a_field_and_a_variant_go_out_node_by_node_and_back_with_one_attribute_each() {
    let (old, new) = (ValueFactory::of::<first::Numbers>(None), ValueFactory::of::<marked::Numbers>(None));
    let (mut cluster, mut last) = (Cluster::durable_as(&THREE, GroupConfig::default(), old.clone()).await, 0);
    for (name, program) in [("n1", &new), ("n1", &old), ("n1", &new), ("n2", &new)] {
        replace(&mut cluster, name, program.clone(), &mut last).await;
    }
    let void = || marked::Command::Void("a typing error".into());
    let refused = send::<marked::Numbers>(&cluster, void(), None).await.unwrap_err();
    assert!(matches!(refused, CommandError::NotHappened(NotHappened::VersionNotReadable { .. })), "{refused}");
    let open = cluster.session.open(wall(), 10 * TIMEOUT).await;
    let reply = send::<marked::Numbers>(&cluster, marked::Command::Nothing, Some(open.id())).await.unwrap();
    assert_eq!(reply, marked::Numbers { last, voided: 0 });

    replace(&mut cluster, "n3", new, &mut last).await;
    WAIT.until("the variant is accepted", async || send::<marked::Numbers>(&cluster, void(), None).await.ok()).await;
    let retried = send::<marked::Numbers>(&cluster, marked::Command::Nothing, Some(open.id())).await;
    assert_eq!(retried, Ok(reply), "a retry in the new version gets the reply of the old version");
    for name in THREE {
        let local = || cluster.nodes[name].replica.read_local(|numbers: &marked::Numbers, _| numbers.clone());
        eventually("the replicas are equal", || local() == Some(marked::Numbers { last, voided: 1 })).await;
    }

    let (client, began) = (cluster.client("n1").typed::<first::Numbers>(), tokio::time::Instant::now());
    let known = client.query(GROUP, Bytes::new(), TIMEOUT).await.unwrap();
    let watch = client.query_changed(GROUP, Bytes::new(), answer_fingerprint(&known), TIMEOUT / 10, TIMEOUT);
    assert_eq!(watch.await, Ok(known));
    assert!(began.elapsed() >= TIMEOUT / 10, "the watch of an old caller must wait");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_command_sets_a_new_field_two_seconds_after_the_last_upgrade() {
    let (old, new) = (ValueFactory::of::<first::Numbers>(None), ValueFactory::of::<marked::Numbers>(None));
    let (mut cluster, mut last) = (Cluster::durable_as(&THREE, GroupConfig::default(), old).await, 0);
    for name in ["n2", "n1"] {
        replace(&mut cluster, name, new.clone(), &mut last).await;
    }
    cluster.stop("n3").await;
    cluster.start_as("n3", new).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    let reply = send::<marked::Numbers>(&cluster, marked::Command::Nothing, None).await;
    assert_eq!(reply, Ok(marked::Numbers { last, voided: 1 }));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_caller_and_a_new_member_with_unmarked_changes_are_refused() {
    let old = ValueFactory::of::<first::Numbers>(None);
    let mut cluster = Cluster::durable_as(&["n1"], GroupConfig::default(), old.clone()).await;
    send::<first::Numbers>(&cluster, first::Command::Take(50), None).await.unwrap();
    let refused = send::<unmarked::Numbers>(&cluster, unmarked::Command::Take(1), None).await.unwrap_err();
    assert!(refused.to_string().contains("Write `#[since(2)]` before `Void`"), "{refused}");
    let refused = ask::<unmarked::Numbers>(&cluster).await.unwrap_err();
    assert!(refused.to_string().contains("`Numbers::voided` is new"), "{refused}");

    cluster.start_as("n2", ValueFactory::of::<unmarked::Numbers>(None)).await.unwrap();
    let (leader, id) = (cluster.nodes["n1"].replica.clone(), cluster.nodes["n2"].replica.spec().replica);
    leader.add_learner(id, cluster.member("n2"), leader.status().members.position).await.unwrap();
    let mut applied = cluster.nodes["n2"].replica.applied();
    assert!(tokio::time::timeout(TIMEOUT, applied.wait_for(|count| *count > 0)).await.is_err());
    assert_eq!(cluster.nodes["n2"].replica.status().members.position, None);
    cluster.stop("n2").await;
    cluster.start_as("n2", old).await.unwrap();
    let last = || cluster.nodes["n2"].replica.read_local(|numbers: &first::Numbers, _| numbers.last);
    eventually("the right program catches up", || last() == Some(50)).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_command_is_never_logged_and_never_skipped() {
    let program = ValueFactory::of::<foreign::Numbers>(None);
    let mut cluster = Cluster::durable_as(&["n1"], GroupConfig::default(), program).await;
    let command = foreign::Command::Send { to: "ada".into() };
    let mut bytes = encode_command::<foreign::Numbers>(&command, None, 0).unwrap().to_vec();
    // The archive stays valid, but the foreign value gets a marker that MessagePack does not have.
    let text_at = bytes.windows(3).position(|window| window == b"ada").unwrap();
    bytes[text_at - 1] = 0xc1;
    let refused = cluster.client("n1").command(GROUP, Bytes::from(bytes), TIMEOUT).await.unwrap_err();
    assert!(matches!(refused, CommandError::NotHappened(NotHappened::Malformed(_))), "{refused}");
    for command in [command, foreign::Command::Take(50), foreign::Command::Nothing] {
        send::<foreign::Numbers>(&cluster, command, None).await.unwrap();
    }
    cluster.stop("n1").await;
    let error = cluster.start_as("n1", ValueFactory::of::<first::Numbers>(None)).await.unwrap_err();
    assert!(matches!(error, StartError::Unreadable { .. }), "{error}");
    assert!(error.to_string().contains("do not have the format of their version"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn bad_bytes_from_a_caller_stop_no_group_with_or_without_a_decider() {
    for program in [ValueFactory::of::<Total>(None), ValueFactory::of::<DecidedTotal>(None)] {
        let mut cluster = Cluster::durable_as(&["n1"], GroupConfig::default(), program.clone()).await;
        let open = cluster.session.open(wall(), 10 * TIMEOUT).await;
        assert_eq!(send::<Total>(&cluster, Amount(1), Some(open.id())).await, Ok(1));
        // The decider never sees a command with a known id.
        for id in [None, Some(open.id())] {
            let whole = encode_command::<Total>(&Amount(1), id, 0).unwrap();
            let cut = whole.slice(..whole.len() - rafted_value::encoded_size::<Amount>());
            let refused = cluster.client("n1").command(GROUP, cut, TIMEOUT).await.unwrap_err();
            assert!(matches!(refused, CommandError::NotHappened(NotHappened::Malformed(_))), "{refused}");
        }
        let error = send::<Total>(&cluster, Amount(0), None).await.unwrap_err();
        assert!(matches!(error, CommandError::NotHappened(NotHappened::Malformed(_))), "{error}");
        assert!(error.to_string().contains("Amount"), "{error}");
        assert_eq!(send::<Total>(&cluster, Amount(1), None).await, Ok(2));
        cluster.stop("n1").await;
        cluster.start_as("n1", program).await.unwrap();
        assert_eq!(send::<Total>(&cluster, Amount(1), None).await, Ok(3));
        cluster.shutdown().await;
    }
}

/// Starts a group of one node, does some work, and stops the node.
async fn run<V: Value>(site: &Site, work: impl AsyncFnOnce(&Replica<V>)) -> Result<(), String> {
    let (store, endpoint) = (site.store("n1").await, site.endpoint("n1").await);
    let started =
        Replica::<V>::builder("numbers").member("n1", endpoint.local_address()).start(&store, &endpoint).await;
    if let Ok(replica) = &started {
        work(replica).await;
        replica.shutdown().await;
    }
    store.close().await;
    endpoint.shutdown().await;
    started.map(drop).map_err(|error| error.to_string())
}

async fn start<V: Value>(site: &Site) -> Result<(), String> {
    run::<V>(site, async |_| ()).await
}

#[tokio::test(start_paused = true)]
async fn the_type_of_queries_may_change_while_all_nodes_are_stopped() {
    let site = Site::durable();
    run(&site, async |total: &Replica<Total>| assert_eq!(total.command(Amount(5)).await, Ok(5))).await.unwrap();
    run(&site, async |total: &Replica<DecidedTotal>| assert_eq!(total.query(String::new()).await, Ok(5)))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_start_is_refused_exactly_while_the_data_has_other_types() {
    let site = Site::durable();
    start::<unmarked::Numbers>(&site).await.unwrap();
    let take = async |numbers: &Replica<first::Numbers>| {
        assert_eq!(numbers.command(first::Command::Take(50)).await.unwrap().last, 50);
    };
    run(&site, take).await.expect("types without data may change");
    expect_test::expect![[r#"
        group "numbers": a stored type has changed without a new version. The data is untouched.
        - `Command::Void` is new. Write `#[since(2)]` before `Void`.
        - `Numbers::voided` is new. Write `#[since(2)]` before `voided`.
        The attributes take effect only with the line `versions!();` in the type's `impl`."#]]
    .assert_eq(&start::<unmarked::Numbers>(&site).await.unwrap_err());

    // Earlier releases have recorded nothing.
    std::fs::remove_file(site.dir("n1").unwrap().join("types")).unwrap();
    assert!(start::<unmarked::Numbers>(&site).await.unwrap_err().contains("written with other types"));
    let replay = async |numbers: &Replica<abandoned::Numbers>| {
        assert_eq!(numbers.query(()).await, Ok(abandoned::Numbers { last: 50, step: 5 }));
    };
    run(&site, replay).await.unwrap();
    assert!(start::<retired::Numbers>(&site).await.unwrap_err().contains("has data of version 1"));
    let void = async |numbers: &Replica<marked::Numbers>| {
        assert_eq!(numbers.query(()).await.unwrap().last, 50);
        assert_eq!(numbers.convert_stored_data().await.unwrap(), 1);
        numbers.command(marked::Command::Void("twice".into())).await.unwrap();
    };
    run(&site, void).await.expect("a version without data may be used again");
    assert!(start::<abandoned::Numbers>(&site).await.unwrap_err().contains("`Command::Void` is missing"));

    let convert = async |numbers: &Replica<marked::Numbers>| {
        numbers.query(()).await.unwrap();
        assert_eq!(numbers.convert_stored_data().await.unwrap(), 2);
    };
    run(&site, convert).await.unwrap();
    let read = async |numbers: &Replica<retired::Numbers>| {
        assert_eq!(numbers.query(()).await, Ok(retired::Numbers { last: 50, voided: 1 }));
    };
    run(&site, read).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_export_is_converted_by_a_marked_type_and_refused_by_others() {
    let site = Site::memory();
    let (store, endpoint) = (site.store("n1").await, site.endpoint("n1").await);
    let old = Replica::<first::Numbers>::builder("old").member("n1", endpoint.local_address());
    let old = old.start(&store, &endpoint).await.unwrap();
    old.command(first::Command::Take(50)).await.unwrap();
    let [mut file, mut before_use, mut after_use] = [const { Vec::<u8>::new() }; 3];
    old.export(&mut file).await.unwrap();

    let new = Replica::<marked::Numbers>::builder("new").member("n1", endpoint.local_address());
    let new = new.import(&file[..], &store, &endpoint).await.unwrap();
    new.export(&mut before_use).await.unwrap();
    let void = async || new.command(marked::Command::Void("x".into())).await.ok();
    assert_eq!(WAIT.until("version 2 begins", void).await, marked::Numbers { last: 50, voided: 1 });
    new.export(&mut after_use).await.unwrap();

    let table = [
        (&before_use, ValueFactory::of::<first::Numbers>(None), "accepted"),
        (&after_use, ValueFactory::of::<retired::Numbers>(None), "accepted"),
        (&after_use, ValueFactory::of::<first::Numbers>(None), "use the newer program"),
        (&file, ValueFactory::of::<unmarked::Numbers>(None), "#[since(2)]"),
        (&file, ValueFactory::of::<retired::Numbers>(None), "version 1"),
        (&file, ValueFactory::of::<Total>(None), "with its own type"),
    ];
    for (bytes, program, expected) in table {
        let read = rafted_value::encoded::ExportedValue::read(&mut bytes.as_slice(), program).await;
        let outcome = read.map_or_else(|error| error.to_string(), |_| "accepted".into());
        assert!(outcome.contains(expected), "{expected}: {outcome}");
    }
    old.shutdown().await;
    new.shutdown().await;
    endpoint.shutdown().await;
}
