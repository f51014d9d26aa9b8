//! Tests of handles and programs whose types differ from those of a group.

use raft_fleet::rafted_value::error::{NotHappened, QueryError};
use raft_fleet::rafted_value::{CommandError, Value, messages};

use crate::harness::{DEADLINE, Int, World, increment, refused, shutdown_all, simulated, value};

messages! {
    #[derive(Default)]
    struct Mirror { #[was("n")] total: i64 }
    enum MirrorCommand { #[was("Increment")] AddOne }
    #[derive(Default)]
    struct Wrong { n: u64 }
}

impl Value for Mirror {
    type Command = MirrorCommand;
    type Reply = i64;
    type Query = ();
    type Answer = i64;
    fn command(&mut self, _: MirrorCommand) -> i64 {
        self.total
    }
    fn query(&self, (): ()) -> i64 {
        self.total
    }
}

/// Its bytes are valid for [`Int`], too.
impl Value for Wrong {
    type Command = u8;
    type Reply = u64;
    type Query = ();
    type Answer = u64;
    fn command(&mut self, _: u8) -> u64 {
        self.n
    }
    fn query(&self, (): ()) -> u64 {
        self.n
    }
}

#[tokio::test(start_paused = true)]
async fn a_handle_of_another_type_is_refused_unless_only_marked_names_differ() {
    let world = simulated(2, 2);
    let fleets = world.start_all(0..2).await;
    fleets[0].add_group::<Int>("g", 2).await.unwrap();
    let client = world.client(world.identity("app")).seeds(vec![world.address(0)]).connect().await.unwrap();
    for wrong in [fleets[0].group::<Wrong>("g"), fleets[1].group("g"), client.group("g")] {
        let error = wrong.command(0).timeout(DEADLINE).await.unwrap_err();
        assert!(
            matches!(&error, CommandError::NotHappened(NotHappened::Malformed(why)) if why.contains("`int`")),
            "{error}"
        );
        let error = wrong.query(()).timeout(DEADLINE).await.unwrap_err();
        assert!(matches!(error, QueryError::NotHappened(NotHappened::Malformed(_))), "{error}");
    }
    assert_eq!(client.group::<Mirror>("g").command(MirrorCommand::AddOne).timeout(DEADLINE).await, Ok(0));
    assert_eq!(value(&fleets[0], "g").await, 1);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_start_with_a_changed_type_but_with_a_renamed_one() {
    let world = World::new(1).expecting(1).fast().on_disk();
    let fleet = world.builder(0).group_type::<Int>("int").start().await.unwrap();
    fleet.ready().await.unwrap();
    fleet.add_group::<Int>("g", 1).await.unwrap();
    increment(&fleet, "g").await;
    assert!(fleet.convert_stored_data("int").await.unwrap().is_empty());
    shutdown_all(vec![fleet]).await;
    let error = refused(world.builder(0).group_type::<Wrong>("int")).await;
    assert!(error.to_string().contains("#[changed(2, from = i64)]"), "{error}");
    shutdown_all(vec![world.builder(0).group_type::<Mirror>("int").start().await.unwrap()]).await;
}
