//! Tests `#[index]` and the typed search, with `TestAgents` and in a cluster.

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use dist_agent::errors::ErrorCode;
use dist_agent::generated::IndexValue;
use dist_agent::search::SearchPages;
use dist_agent::testing::TestAgents;
use dist_agent_core::agent::indexes::Index;
use dist_agent_core::agents::Searches;
use dist_agent_core::agents::finding::Selection;

use self::ticket::{Status, Team};
use crate::in_process::{Site, registry};

const TIMEOUT: Duration = Duration::from_secs(30);

#[dist_agent::agent("ticket")]
mod ticket {
    use dist_agent::{Context, LogTime};

    pub enum Status {
        Open,
        Closed,
    }

    #[key]
    pub struct Team(pub u8);

    pub struct Ticket {
        owner: String,
        rank: i8,
        closed: Option<LogTime>,
    }

    impl Ticket {
        pub fn open(owner: String, rank: i8) -> Self {
            Self { owner, rank, closed: None }
        }

        pub fn close(&mut self, cx: &mut Context<Self>) {
            self.closed = Some(cx.now());
        }

        pub fn rank(&self) -> i8 {
            self.rank
        }

        #[index]
        fn by_owner(&self) -> (String, i8) {
            (self.owner.clone(), self.rank)
        }

        #[index]
        fn closed(&self) -> Option<LogTime> {
            self.closed
        }

        #[index(revision = 2)]
        fn by_status(&self) -> (Status, Option<Team>, bool) {
            let status = if self.closed.is_some() { Status::Closed } else { Status::Open };
            (status, u8::try_from(self.rank).ok().map(Team), self.rank > 0)
        }

        #[index(each)]
        fn by_letter(&self) -> Vec<String> {
            self.owner.chars().map(String::from).collect()
        }
    }
}

const TICKETS: [(&str, &str, i8); 5] =
    [("a", "ann", 127), ("b", "ann", -3), ("c", "anna", 0), ("d", "ann", 5), ("e", "ann", 5)];

/// Joins the keys of all pages.
fn keys<V: IndexValue>(mut pages: SearchPages<V, (), &TestAgents>) -> String {
    let rows = std::iter::from_fn(|| pages.next_page().unwrap()).flat_map(|page| page.rows);
    rows.map(|row| row.id.key().to_owned()).collect()
}

#[test]
fn prefixes_and_ranges_select_values_in_their_order() {
    let agents = TestAgents::new().with::<Ticket>();
    for (key, owner, rank) in TICKETS {
        agents.get::<Ticket>("q", key).open(owner.to_owned(), rank).unwrap();
    }
    agents.get::<Ticket>("q2", "x").open("ann".to_owned(), 1).unwrap();
    agents.get::<Ticket>("q", "d").close().unwrap();

    let tickets = agents.find::<Ticket>("q");
    let of_ann = || tickets.by_owner().prefix(("ann",)).limit(1);
    assert_eq!(keys(of_ann().ids()), "bdea");
    assert_eq!(keys(of_ann().reverse().ids()), "aedb");
    assert_eq!(keys(of_ann().range(-3..5).ids()), "b");
    assert_eq!(keys(of_ann().range(5..=i8::MAX).ids()), "dea");
    assert_eq!(keys(of_ann().range((Excluded(5), Unbounded)).ids()), "a");
    assert_eq!(keys(of_ann().range((Excluded(i8::MAX), Excluded(0))).ids()), "");
    assert_eq!(keys(tickets.by_owner().range("anna"..).ids()), "c");
    assert_eq!(keys(tickets.closed().range(..=agents.now()).ids()), "d");
    assert_eq!(keys(tickets.by_status().ids()), "bcead");
    assert_eq!(keys(tickets.by_status().prefix((Status::Open, Some(Team(5)), true)).ids()), "e");
    assert_eq!(tickets.by_letter().prefix(("n",)).count(), Ok(5));

    let first = of_ann().ask().rank().unwrap().next_page().unwrap().unwrap();
    assert_eq!((&first.rows[0].value, &first.rows[0].answer), (&("ann".to_owned(), -3), &Ok(-3)));
    let cursor = first.next.unwrap();
    assert_eq!(keys(of_ann().after(&cursor).ids()), "dea");
    for wrong in [of_ann().reverse().after(&cursor), of_ann().limit(0), tickets.by_owner().prefix(("x".repeat(600),))] {
        assert_eq!(wrong.ids().next_page().unwrap_err().code(), ErrorCode::InvalidRequest);
    }
}

#[test]
fn only_appended_and_renamed_variants_keep_an_index() {
    assert_eq!(Status::value_type(), "[Open | Closed]");
    assert_eq!(Appended::value_type(), Status::value_type());
    assert_eq!(Inserted::value_type(), "[Open | -Closed | Held]");
    assert_eq!(Inserted::read_value(&mut &[3_u8][..]), Some(Inserted::Lost));
}

#[dist_agent::data]
pub enum Appended {
    Open,
    #[was("Closed")]
    Done,
    #[since(2)]
    Lost,
}

#[dist_agent::data]
pub enum Inserted {
    Open,
    #[removed(3, becomes = Self::Open)]
    Closed,
    #[since(3)]
    Held,
    #[since(2)]
    Lost,
}

#[tokio::test(start_paused = true)]
async fn a_client_gets_complete_results_or_an_error() {
    let site = Site::new(1, 2);
    let nodes = site.start_all(|_| registry::<Ticket>()).await;
    let client = site.client("app").await;
    client.quotas().put("q", None, TIMEOUT).await.unwrap();
    for (key, owner, rank) in TICKETS {
        client.get::<Ticket>("q", key).unwrap().open(owner.to_owned(), rank).timeout(TIMEOUT).await.unwrap();
    }
    let of_ann = || client.find::<Ticket>("q").by_owner().prefix(("ann",)).timeout(TIMEOUT);
    let (mut pages, mut found) = (of_ann().reverse().limit(1).ask().rank().unwrap(), Vec::new());
    while let Some(page) = pages.next_page().await.unwrap() {
        found.extend(page.rows.into_iter().map(|row| format!("{}{}", row.id.key(), row.answer.unwrap())));
    }
    assert_eq!(found, ["a127", "e5", "d5", "b-3"]);
    assert_eq!(of_ann().range(0..).count().await, Ok(3));

    let mut newer = Selection::new("q", "ticket", Index::new("by_owner", "(String, i8)", 2));
    let error = Searches::new(&client).count_page(&newer).await.unwrap_err();
    assert!(error.code() == ErrorCode::IndexBuilding && error.to_string().contains("all nodes"), "{error}");
    newer.allows_incomplete = true;
    assert_eq!(Searches::new(&client).count_page(&newer).await, Ok((0, None)));

    let at_node = || nodes[0].agents.find::<Ticket>("q").by_owner().timeout(TIMEOUT).count();
    assert_eq!(at_node().await, Ok(5), "the node now has the quota in its cache");
    newer.allows_incomplete = false;
    let (waiting, deleted) =
        tokio::join!(Searches::new(&client).count_page(&newer), client.quotas().delete("q", TIMEOUT));
    assert_eq!((waiting.unwrap_err().code(), deleted), (ErrorCode::QuotaNotFound, Ok(())));
    client.quotas().put("q", None, TIMEOUT).await.unwrap();
    client.get::<Ticket>("q", "f").unwrap().open("bob".to_owned(), 1).timeout(TIMEOUT).await.unwrap();
    assert_eq!(at_node().await, Ok(1), "the new quota has only its own agent");

    let missing = client.find::<Ticket>("none").closed().count().await;
    assert_eq!(missing.unwrap_err().code(), ErrorCode::QuotaNotFound);
    for node in nodes {
        node.stop().await;
    }
}
