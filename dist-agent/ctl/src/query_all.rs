//! `ctl query-all`: sends a query to all agents of a module (an agent type). It prints all answers or, with `--top`,
//! the answers that contain the largest numbers. Memory holds only two pages and, with `--top`, the
//! highest-ranking rows so far.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::mpsc;
use std::time::Instant;

use dist_agent_api::bodies::{Answers, KeyAnswer, PageQuery};
use dist_agent_api::{own_name, routes};
use dist_agent_client::Request;
use dist_agent_core::selecting::number::Number;
use serde_json::value::RawValue;

use super::events::{Members, exit_when_pipe_closes};
use super::requests::failed;
use super::{Client, CtlError, input, print_text};
use crate::arguments::{Output, QueryAllArgs, Ranking};

/// The maximum number of characters of an answer that an error message shows.
const MAX_EXAMPLE_CHARS: usize = 300;

pub(super) fn run(client: &Client, args: &QueryAllArgs, output: Output) -> Result<(), CtlError> {
    let query = input::json(&args.json)?;
    exit_when_pipe_closes();
    client.reach_in_time()?;
    let mut next = Some(PageQuery::default());
    let read = |page: PageQuery| -> Result<Answers, CtlError> {
        let call = routes::QUERY_ALL.at(&[&args.quota, &args.module]).query(&page).bytes(query.clone());
        Ok(call.answer(&fetch(client, Request::of(&call))?)?)
    };
    let pages = std::iter::from_fn(|| {
        let page = read(next.take()?);
        let cursor = page.as_ref().ok().and_then(|page| page.next.clone());
        next = cursor.map(|cursor| PageQuery { cursor: Some(cursor), limit: None });
        Some(page)
    });
    read_ahead(pages, |pages| print_pages(pages, args, output))
}

/// Passes the items to `consume`. While it handles one item, another thread produces the next one.
fn read_ahead<T: Send, R>(
    mut items: impl Iterator<Item = T> + Send,
    consume: impl FnOnce(mpsc::Receiver<T>) -> R,
) -> R {
    let (sender, receiver) = mpsc::sync_channel(0);
    std::thread::scope(|scope| {
        scope.spawn(move || items.all(|item| sender.send(item).is_ok()));
        consume(receiver)
    })
}

fn print_pages(
    pages: mpsc::Receiver<Result<Answers, CtlError>>,
    args: &QueryAllArgs,
    output: Output,
) -> Result<(), CtlError> {
    let mut top = args.top.as_ref().map(Top::new);
    let (mut failures, mut first_failure) = (0, None);
    for page in pages {
        let mut lines = String::new();
        for row in page?.agents {
            if row.error.is_some() {
                failures += 1;
                first_failure.get_or_insert_with(|| format!("{:?}: {}", row.key, message(&row)));
            }
            match &mut top {
                None => lines.push_str(&line(&row, None, output)),
                Some(top) => top.add(&row, |number| line(&row, Some(number), output)),
            }
        }
        print_text(&lines)?;
    }
    if let Some(top) = top {
        print_text(&top.finish()?)?;
    }
    first_failure.map_or(Ok(()), |first| Err(CtlError::NotAllAnswered { failures, first }))
}

/// Returns the body of one page.
fn fetch(client: &Client, request: Request<'_>) -> Result<Vec<u8>, CtlError> {
    let request = client.retrying(request, Instant::now());
    Ok(client.http.send(&request, || false).map_err(|problem| failed(problem, None))?.body)
}

/// Formats a row as one line. `number` is the number by which the row is ranked.
fn line(row: &KeyAnswer, number: Option<&str>, output: Output) -> String {
    let (key, number) = (printable(&row.key), number.map(|number| format!("{number}\t")).unwrap_or_default());
    match (output, &row.error) {
        (Output::Json, _) => serde_json::to_string(row).unwrap_or_default() + "\n",
        (Output::Table, Some(code)) => format!("{key}\terror {code}: {}\n", message(row)),
        (Output::Table, None) => format!("{key}\t{number}{}\n", answer(row)),
    }
}

/// Escapes control characters, so that the text stays in its line and column. Also escapes backslashes, so that
/// different texts look different.
pub(super) fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() || character == '\\' {
            escaped.extend(character.escape_default())
        } else {
            escaped.push(character)
        }
    }
    escaped
}

fn answer(row: &KeyAnswer) -> &str {
    row.answer.as_deref().map_or("null", RawValue::get)
}

fn message(row: &KeyAnswer) -> String {
    row.refusal.as_ref().map_or_else(|| printable(row.message.as_deref().unwrap_or_default()), ToString::to_string)
}

/// The rows with the largest numbers so far. Of two rows with the same number, the one with the smaller key wins.
struct Top<'a> {
    ranking: &'a Ranking,
    /// The number, key and line of each row. The last row of the ranking is at the top of the heap.
    rows: BinaryHeap<(Reverse<Number>, String, String)>,
    /// How many answers have no number at the path that `--top` gives. The next field holds the start of the first such
    /// answer.
    left_out: u64,
    example: Option<String>,
}

impl<'a> Top<'a> {
    fn new(ranking: &'a Ranking) -> Self {
        Self { ranking, rows: BinaryHeap::new(), left_out: 0, example: None }
    }

    /// Adds a row, unless it has an error. `line` formats the row, given the number by which it is ranked.
    fn add(&mut self, row: &KeyAnswer, line: impl FnOnce(&str) -> String) {
        if row.error.is_some() {
            return;
        }
        let Some((number, text)) = number_at(answer(row), &self.ranking.path) else {
            self.left_out += 1;
            self.example.get_or_insert_with(|| answer(row).chars().take(MAX_EXAMPLE_CHARS).collect());
            return;
        };
        if self.rows.len() == self.ranking.count {
            if self.rows.peek().is_some_and(|(Reverse(last), key, _)| (&number, key) < (last, &row.key)) {
                return;
            }
            self.rows.pop();
        }
        self.rows.push((Reverse(number), row.key.clone(), line(text)));
    }

    /// Returns the lines of the ranking. Fails if there were answers, but none of them had a number at the path.
    fn finish(self) -> Result<String, CtlError> {
        let place = match self.ranking.path.as_str() {
            "" => String::new(),
            path => format!(" at {path:?}"),
        };
        match self.example {
            Some(example) if self.rows.is_empty() && follow(&example, "").is_some() => {
                let count = self.ranking.count;
                return Err(CtlError::Input(format!("the answers are numbers without fields: write --top {count}")));
            }
            Some(example) if self.rows.is_empty() => {
                return Err(CtlError::Input(format!(
                    "no answer has a number{place}: give --top FIELD:COUNT with a field of an answer such as {example}"
                )));
            }
            Some(_) => eprintln!("{} ctl: left out {} of the answers: no number{place}", own_name(), self.left_out),
            None => {}
        }
        Ok(self.rows.into_sorted_vec().into_iter().map(|(_, _, line)| line).collect())
    }
}

/// Finds the number at `path` in JSON, and returns it with its text. A name in the path may itself contain dots. If the
/// whole answer is an object with one member, the path may omit that member's name. A Rust enum variant with data is
/// such an object in JSON.
fn number_at<'a>(json: &'a str, path: &str) -> Option<(Number, &'a str)> {
    let Ok(members) = serde_json::from_str::<Members<'a>>(json) else { return follow(json, path) };
    let only = members.values().next().filter(|_| members.len() == 1);
    follow_member(&members, path).or_else(|| follow(only?.get(), path))
}

/// Like [`number_at`], but the path must be complete.
fn follow<'a>(json: &'a str, path: &str) -> Option<(Number, &'a str)> {
    if path.is_empty() {
        return Some((Number::parse(json)?, json));
    }
    if json.starts_with('[') {
        let (index, rest) = path.split_once('.').unwrap_or((path, ""));
        let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        return follow(items.get(index.parse::<usize>().ok()?)?.get(), rest);
    }
    follow_member(&serde_json::from_str(json).ok()?, path)
}

fn follow_member<'a>(members: &Members<'a>, path: &str) -> Option<(Number, &'a str)> {
    members.iter().find_map(|(name, value)| match path.strip_prefix(name.as_ref())? {
        "" => follow(value.get(), ""),
        rest => follow(value.get(), rest.strip_prefix('.')?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_page_is_read_ahead() {
        let mut pages = 0..10;
        assert_eq!(read_ahead(&mut pages, |pages| pages.recv()), Ok(0));
        assert_eq!(pages.next(), Some(2));
    }

    #[test]
    fn a_path_leads_to_a_number() {
        let usage = r#"{"usage":{"gpt-4.1":{"used":7},"gpt-4":{"used":-0.5,"days":[1,2],"name":"3"}}}"#;
        let found = |json, path| number_at(json, path).map(|(_, text)| text);
        for (path, number) in [("usage.gpt-4.1.used", "7"), ("gpt-4.used", "-0.5"), ("gpt-4.days.1", "2")] {
            assert_eq!(found(usage, path), Some(number), "{path}");
        }
        for path in ["", "used", "gpt-4", "gpt-4.name", "gpt-4.days.2", "gpt-4.used.x"] {
            assert_eq!(found(usage, path), None, "{path}");
        }
        assert_eq!((found("5", ""), found("null", ""), found("5", "a")), (Some("5"), None, None));
    }

    #[test]
    fn a_ranking_keeps_only_the_largest_numbers() {
        let ranking = "3".parse().unwrap();
        let mut top = Top::new(&ranking);
        let large =
            [("a", "1000000000000000000000000000000000000000.1"), ("b", "1000000000000000000000000000000000000000.2")];
        for (key, answer) in
            [("z", "9.5"), ("e", "-1"), ("c", "9.5"), ("d", "9.5"), ("f", "null")].into_iter().chain(large)
        {
            let json = format!(r#"{{"key":"{key}","answer":{answer}}}"#);
            top.add(&serde_json::from_str(&json).unwrap(), |_| key.to_owned());
            assert!(top.rows.len() <= 3);
        }
        assert_eq!((top.left_out, top.finish().unwrap()), (1, "bac".to_owned()));
    }

    #[test]
    fn a_ranking_of_plain_numbers_needs_no_field() {
        let ranking = "x:3".parse().unwrap();
        let mut top = Top::new(&ranking);
        top.add(&serde_json::from_str(r#"{"key":"a","answer":279}"#).unwrap(), |_| String::new());
        assert!(top.finish().unwrap_err().to_string().contains("write --top 3"));
    }

    #[test]
    fn a_failed_query_is_one_line() {
        let json: &RawValue = serde_json::from_str(r#"{"key":"a\t\\b","error":"too_large","message":"x\ny"}"#).unwrap();
        let row = serde_json::from_str(json.get()).unwrap();
        assert_eq!(line(&row, None, Output::Table), "a\\t\\\\b\terror too_large: x\\ny\n");
    }
}
