//! Compares searches by the fields of Rust agents with a plain model.

use std::collections::BTreeMap;
use std::time::Duration;

use dist_agent::search::Group;
use dist_agent::testing::TestAgents;
use dist_agent::{AgentError, LogTime};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Deserialize;
use serde_json::{Value, json};

use self::ticket::{Address, Status, Ticket};

#[dist_agent::agent("ticket")]
mod ticket {
    use dist_agent::{Context, List, LogTime};

    pub struct Ticket {
        #[was("title")]
        subject: String,
        status: Status,
        wide: u128,
        tags: Vec<u8>,
        address: Option<Address>,
        opened: LogTime,
        comments: List<String>,
    }

    pub enum Status {
        Open,
        Closed { by: String },
    }

    pub struct Address {
        pub floor: i8,
    }

    impl Ticket {
        pub fn open(
            cx: &mut Context<Self>,
            status: Status,
            wide: u128,
            tags: Vec<u8>,
            address: Option<Address>,
        ) -> Self {
            let subject = format!("Ticket {}", cx.id().key());
            Self { subject, status, wide, tags, address, opened: cx.now(), comments: List::default() }
        }

        pub fn size(&self) -> u64 {
            self.comments.len() + self.tags.len() as u64
        }

        #[index(each)]
        fn by_tag(&self) -> Vec<u8> {
            self.tags.clone()
        }
    }
}

/// Like the usual type for money, this has no schema, and is a text in JSON.
#[derive(Debug, Clone, Default, PartialEq, serde::Serialize, Deserialize)]
pub struct Decimal(String);

#[dist_agent::agent("item")]
mod item {
    #[foreign]
    use serde_json::Value;

    #[foreign]
    use super::Decimal;

    #[derive(Default)]
    pub struct Item {
        price: Decimal,
        #[was("euros")]
        #[changed(2, from = u64, with = |euros| euros * 100, back = |cents| Some(cents / 100))]
        cents: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        note: String,
        extra: Value,
    }

    impl Item {
        pub fn set(&mut self, price: Decimal, extra: Value) {
            (self.price, self.extra) = (price, extra);
        }

        pub fn text(&self, bytes: u32) -> String {
            "x".repeat(bytes as usize)
        }
    }
}

const WIDE: u128 = 1 << 100;

struct Model {
    is_open: bool,
    wide: u128,
    tags: Vec<u8>,
    floor: Option<i8>,
    opened: LogTime,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Line {
    subject: String,
    wide: u128,
}

fn desk(random: &mut StdRng) -> (TestAgents, BTreeMap<String, Model>) {
    let (agents, mut model) = (TestAgents::new().with::<Ticket>(), BTreeMap::new());
    for key in (0..60).map(|number: u8| number.to_string()) {
        agents.pass(Duration::from_secs(random.random_range(0..20_000)));
        let (is_open, wide) = (random.random_bool(0.5), WIDE + random.random_range(0..4));
        let tags = Vec::from_iter((0..3).filter(|_| random.random_bool(0.5)));
        let floor = random.random_bool(0.7).then(|| random.random_range(-2..3));
        let status = if is_open { Status::Open } else { Status::Closed { by: key.clone() } };
        agents
            .get::<Ticket>("acme", &key)
            .open(status, wide, tags.clone(), floor.map(|floor| Address { floor }))
            .unwrap();
        model.insert(key, Model { is_open, wide, tags, floor, opened: agents.now() });
    }
    agents.get::<Ticket>("other", "1").open(Status::Open, 0, vec![0], None).unwrap();
    (agents, model)
}

#[test]
fn random_filters_orders_and_groups_agree_with_a_model() {
    let mut random = StdRng::seed_from_u64(1);
    let (agents, model) = desk(&mut random);
    for round in 0..100 {
        let (like, mask) = (&model[&random.random_range(0..60_u8).to_string()], random.random_range(0..32_u8));
        let has = |bit: u8| mask & (1 << bit) != 0;
        let search = || {
            let mut search = agents.find::<Ticket>("acme").all();
            search = if has(0) { search.filter("status", "!=", "closed") } else { search };
            search = if has(1) { search.filter("wide", ">=", like.wide) } else { search };
            search = if has(2) { search.filter("tags", "contains", 1) } else { search };
            search = if has(3) { search.filter("address.floor", "in", [like.floor, Some(0)]) } else { search };
            if has(4) { search.filter("opened", "<", like.opened) } else { search }
        };
        let matches = |one: &Model| {
            let is_near = [like.floor, Some(0)].contains(&one.floor);
            let holds = [one.is_open, one.wide >= like.wide, one.tags.contains(&1), is_near, one.opened < like.opened];
            (0..5).all(|bit| !has(bit) || holds[usize::from(bit)])
        };
        let mut expected = Vec::from_iter(model.iter().filter(|(_, one)| matches(one)));
        assert_eq!(search().count(), Ok(expected.len() as u64), "round {round}");

        let (mut pages, mut rows) = (search().order("-address.floor").limit(9).fields::<Line>(), Vec::new());
        while let Some(page) = pages.next_page().unwrap() {
            rows.extend(page.rows.into_iter().map(|row| row.answer.unwrap()));
        }
        expected.sort_by_key(|(_, one)| std::cmp::Reverse(one.floor));
        let line = |(key, one): &(&String, &Model)| Line { subject: format!("Ticket {key}"), wide: one.wide };
        assert_eq!(rows, Vec::from_iter(expected.iter().map(line)), "round {round}");

        let mut sums = BTreeMap::<_, u128>::new();
        for (_, one) in expected {
            *sums.entry(if one.is_open { "open" } else { "closed" }.to_owned()).or_default() += one.wide;
        }
        let groups = search().of(["wide"]).groups(["status"]).unwrap();
        let found = groups.iter().map(|group| (group.by[0].read().unwrap(), group.of["wide"].sum.read().unwrap()));
        assert_eq!(BTreeMap::from_iter(found), sums, "round {round}");
    }
}

#[test]
fn an_index_and_given_keys_take_filters_and_queries() {
    let (agents, model) = desk(&mut StdRng::seed_from_u64(2));
    let tickets = agents.find::<Ticket>("acme");
    let open = tickets.by_tag().prefix((2,)).reverse().filter("status", "==", Status::Open).limit(4);
    let (mut pages, mut rows) = (open.ask().size().unwrap(), Vec::new());
    while let Some(page) = pages.next_page().unwrap() {
        rows.extend(page.rows.into_iter().map(|row| (row.id.key().to_owned(), row.answer.unwrap())));
    }
    let expected = model.iter().rev().filter(|(_, one)| one.is_open && one.tags.contains(&2));
    assert_eq!(rows, Vec::from_iter(expected.map(|(key, one)| (key.clone(), one.tags.len() as u64))));

    let page = tickets.keys(["7", "missing", "11", "7"]).fields::<Value>().next_page().unwrap().unwrap();
    let subjects = Vec::from_iter(page.rows.into_iter().map(|row| row.answer.unwrap()["subject"].take()));
    assert_eq!(subjects, [json!("Ticket 11"), json!("Ticket 7")]);
    assert_eq!(tickets.all().filter("title", "words", "7 TICKET").count(), Ok(1));
    let days = tickets.all().of(["opened"]).groups(["opened:day"]).unwrap();
    assert_eq!(days[0].by[0].to_string(), r#""2026-01-01""#);
    assert!(days[0].of["opened"].mean.to_string().starts_with("\"2026-01-01T"));
}

#[test]
fn groups_are_sorted_by_their_values_counts_and_totals() {
    let (agents, _) = desk(&mut StdRng::seed_from_u64(1));
    let (search, by) = (|| agents.find::<Ticket>("acme").all().of(["wide", "opened"]), ["opened:day", "status"]);
    let names = |groups: &[Group]| Vec::from_iter(groups.iter().map(|group| format!("{:?}", group.by)));
    let all = search().limit(2).groups(by).unwrap();
    assert!(all.len() > 5, "without an order, the limit is only that of pages");
    let check = |order: &str, compare: &dyn Fn(&Group, &Group) -> std::cmp::Ordering| {
        let mut expected = all.clone();
        expected.sort_by(compare);
        assert_eq!(names(&search().order(order).groups(by).unwrap()), names(&expected), "{order}");
        assert_eq!(names(&search().order(order).limit(5).groups(by).unwrap()), names(&expected[..5]), "{order}");
    };
    let sum = |group: &Group| group.of["wide"].sum.read::<u128>().unwrap();
    let mean = |group: &Group| group.of["opened"].mean.read::<String>().unwrap().replace('Z', "");
    check("-wide:sum", &|one, other| sum(other).cmp(&sum(one)));
    check("count, -wide:sum", &|one, other| (one.count, sum(other)).cmp(&(other.count, sum(one))));
    check("-opened:mean", &|one, other| mean(other).cmp(&mean(one)));
    check("-opened:day", &|one, other| other.by[0].to_string().cmp(&one.by[0].to_string()));
    let error = search().order("wide").groups(by).unwrap_err().to_string();
    assert!(error.contains(r#"cannot be sorted by "wide""#) && error.contains("`:sum`"), "{error}");
}

#[test]
fn a_date_in_a_condition_has_the_zone_of_the_groups() {
    let (agents, model) = desk(&mut StdRng::seed_from_u64(1));
    let days = || agents.find::<Ticket>("acme").all().zone("Asia/Tokyo");
    let all = days().groups(["opened:day"]).unwrap();
    assert_eq!(all.iter().map(|day| day.count).sum::<u64>(), model.len() as u64);
    for pair in all.windows(2) {
        let [first, next] = [&pair[0], &pair[1]].map(|day| day.by[0].read::<String>().unwrap());
        let found = days().filter("opened", ">=", &first).filter("opened", "<", &next).groups(["opened:day"]).unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|day| day.count)), [pair[0].count], "{first}");
        assert_eq!(days().filter("opened", ">=", &first).filter("opened", "<", &next).count(), Ok(pair[0].count));
    }
}

#[test]
fn a_report_that_is_late_fails_like_a_timeout_so_that_clients_allow_more_time() {
    let (agents, _) = desk(&mut StdRng::seed_from_u64(1));
    let error = agents.find::<Ticket>("acme").all().timeout(std::time::Duration::ZERO).groups(["status"]).unwrap_err();
    assert!(error.is_unknown() && error.to_string().contains("the timeout ended a search"), "{error}");
}

#[test]
fn a_wrong_field_or_operand_fails_the_search() {
    let (agents, _) = desk(&mut StdRng::seed_from_u64(3));
    let mistakes = [
        ("comments", json!("a"), "collections cannot be searched"),
        ("status", json!("Open"), r#"use one of "open", "closed""#),
        ("opened", json!("soon"), "does not fit a time"),
        ("wide", json!(null), "only for an optional field"),
    ];
    for (field, operand, advice) in mistakes {
        let error = agents.find::<Ticket>("acme").all().filter(field, "==", operand).count().unwrap_err();
        assert!(matches!(error, AgentError::Malformed { .. }) && error.to_string().contains(advice), "{error}");
    }
}

fn shop() -> TestAgents {
    let agents = TestAgents::new().with::<item::Item>();
    for number in 0..20_u64 {
        let price = Decimal(format!("{}.50", number * 10));
        agents.get::<item::Item>("acme", &format!("{number:02}")).set(price, json!((1 << 53) + number)).unwrap();
    }
    agents
}

#[test]
fn foreign_values_are_compared_and_summed_as_numbers() {
    let agents = shop();
    let all = || agents.find::<item::Item>("acme").all();
    assert_eq!(all().filter("price", ">", 100).count(), Ok(10));
    assert_eq!(all().filter("price", "==", "10.5").count(), Ok(1));
    let totals = all().of(["price", "extra"]).groups([]).unwrap().remove(0).of;
    assert_eq!(totals["price"].sum.read::<String>().unwrap().parse(), Ok(1910.0));
    assert_eq!(totals["extra"].sum.read::<u64>().unwrap(), 20 * (1 << 53) + 190);
}

#[test]
fn a_search_that_would_be_wrong_in_silence_fails() {
    let agents = shop();
    let all = || agents.find::<item::Item>("acme").all();
    let searches = [
        (all().filter("euros", ">", 5), "there is no field euros"),
        (all().filter("note", "==", ""), "it lacks the field note"),
        (all().filter("note", "words", "?!"), "has no word"),
        (all().filter("extra", ">", "5"), "of another kind"),
        (all().filter(&format!("extra.{}", "x".repeat(300)), "==", 1), "at most 256"),
        (all().order("price").reverse(), "use `order`"),
    ];
    for (search, advice) in searches {
        let error = search.count().unwrap_err();
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[test]
fn large_answers_fail_only_their_rows_and_short_pages_lose_none() {
    let agents = shop();
    let (items, keys) = (agents.find::<item::Item>("acme"), Vec::from_iter((0..20).map(|key| format!("{key:02}"))));
    for (search, bytes) in [(items.all().order("price"), 1), (items.keys(&keys), 1), (items.keys(&keys), 1 << 20)] {
        let (mut pages, mut found) = (search.ask().text(bytes).unwrap(), Vec::new());
        while let Some(page) = pages.next_page().unwrap() {
            for row in page.rows {
                assert_eq!(matches!(row.answer, Err(AgentError::TooLarge { .. })), bytes > 1);
                found.push(row.id.key().to_owned());
            }
        }
        assert_eq!(found, keys);
    }
}
