//! Compares random searches by fields with a plain model. They read the field `fixed` of the cards, which never changes.

use std::collections::BTreeMap;

use dist_agent::agent::indexes::Index;
use dist_agent::agents::Searches;
use dist_agent::agents::finding::Selection;
use dist_agent::selecting::{Select, Source};
use dist_agent::{AgentError, Agents};
use serde_json::{Value, json};
use testkit::Random;

use super::requests::Requests;
use super::searching::{Entry, MAX_PAGE_ROWS, MAX_PAGES};

const FIELD: &str = "fixed";

/// An agent's key and its field.
type Row = (String, String);

/// Sends one search. `of_index` selects the entries in `all`, and the text of each is its agent's field.
pub async fn check(requests: &mut Requests<'_>, of_index: &Selection, all: &[Entry]) {
    let mut expected = Vec::from_iter(all.iter().map(|((_, text), key)| (key.clone(), text.clone())));
    let mut selection = random_search(&mut requests.random, of_index, &mut expected);
    let kind = ["rows", "an order", "a count", "groups"][requests.random.below(4)];
    let (found, expected) = match kind {
        "a count" => (json!(count(requests, selection.clone()).await), json!(expected.len())),
        "groups" => {
            selection.select.by = vec![FIELD.to_owned()];
            let mut counts = BTreeMap::<_, u64>::new();
            expected.iter().for_each(|(_, text)| *counts.entry(text).or_default() += 1);
            (json!(requests.retried("groups", |agents| groups(agents, selection.clone())).await), json!(counts))
        }
        _ => {
            selection.select.fields = vec![FIELD.to_owned()];
            selection.select.order = (kind == "an order").then(|| format!("-{FIELD}"));
            let mut found = rows(requests, selection.clone()).await;
            if kind == "an order" {
                expected.sort_by(|one, other| other.1.cmp(&one.1).then(one.0.cmp(&other.0)));
            } else if selection.select.source != Source::Index {
                found.sort();
                expected.sort();
            }
            (json!(found), json!(expected))
        }
    };
    let Select { source, conditions, .. } = &selection.select;
    assert!(found == expected, "a filter is wrong: {kind} of {source:?} {conditions:?}\nhas {found},\nnot {expected}");
    let source = format!("{source:?}");
    requests.cluster.reach(&format!("{kind} of {}", source.split('(').next().unwrap()));
}

/// Also removes the rows that the search must not find.
fn random_search(random: &mut Random, of_index: &Selection, rows: &mut Vec<Row>) -> Selection {
    let source = match random.below(3) {
        0 => Source::Index,
        1 => Source::All,
        _ => {
            rows.retain(|_| random.percent(70));
            Source::Keys(rows.iter().map(|(key, _)| key.clone()).chain(["missing".to_owned()]).collect())
        }
    };
    // A jammed card has null in the field, which is in no range.
    let mut conditions = vec![(FIELD.to_owned(), ">=".to_owned(), json!("").to_string())];
    for _ in 0..random.below(3) {
        let [one, other] = [(); 2].map(|()| random.below(10).to_string());
        let operator = ["==", "!=", "<", "<=", ">", ">=", "in", "words"][random.below(8)];
        rows.retain(|(_, text)| match operator {
            "==" | "words" => *text == one,
            "!=" => *text != one,
            "<" => *text < one,
            "<=" => *text <= one,
            ">" => *text > one,
            ">=" => *text >= one,
            _ => *text == one || *text == other,
        });
        let operand = if operator == "in" { json!([one, other]) } else { json!(one) };
        conditions.push((FIELD.to_owned(), operator.to_owned(), operand.to_string()));
    }
    let Selection { quota, module, .. } = of_index;
    let base = if source == Source::Index { of_index.clone() } else { Selection::new(quota, module, Index::none()) };
    let view = of_index.select.view.clone();
    let limit = 1 + random.below(MAX_PAGE_ROWS) as u32;
    Selection { limit, select: Select { source, conditions, view, ..Select::default() }, ..base }
}

async fn rows(requests: &mut Requests<'_>, mut selection: Selection) -> Vec<Row> {
    let read = async |agents: Agents, selection: Selection| Searches::new(&agents).find_page(&selection, None).await;
    let mut found = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = requests.retried("a filtered page", |agents| read(agents, selection.clone())).await;
        assert!(page.rows.len() <= selection.limit as usize, "a page of {selection:?} is too long");
        for row in page.rows {
            let fields: Value = serde_json::from_str(&row.fields.unwrap()).unwrap();
            found.push((row.id.key().to_owned(), fields[FIELD].as_str().unwrap().to_owned()));
        }
        selection.cursor = page.next;
        if selection.cursor.is_none() {
            return found;
        }
    }
    panic!("a filter is wrong: {selection:?} makes no progress");
}

async fn count(requests: &mut Requests<'_>, mut selection: Selection) -> u64 {
    let read = async |agents: Agents, selection: Selection| Searches::new(&agents).count_page(&selection).await;
    let mut sum = 0;
    for _ in 0..MAX_PAGES {
        let (count, next) = requests.retried("a filtered count", |agents| read(agents, selection.clone())).await;
        (sum, selection.cursor) = (sum + count, next);
        if selection.cursor.is_none() {
            return sum;
        }
    }
    panic!("a filter is wrong: {selection:?} makes no progress");
}

async fn groups(agents: Agents, selection: Selection) -> Result<BTreeMap<String, u64>, AgentError> {
    let groups = Searches::new(&agents).find_groups(&selection).await?;
    Ok(groups.into_iter().map(|group| (group.by[0].read().unwrap(), group.count)).collect())
}
