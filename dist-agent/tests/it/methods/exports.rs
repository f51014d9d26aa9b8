//! Tests the lines that an export writes for agents in Rust.

use dist_agent::{AgentId, Agents, LogTime};
use dist_agent_core::agents::saved_json::Exporter;
use dist_agent_core::selecting::columns::Kind;
use dist_agent_core::state_machine::registry::Registry;

use super::retiring::save_large;
use super::versions::{counted, diary};
use crate::in_process::{Site, registry, stop_all};

#[dist_agent::agent("meter")]
mod meter {
    use dist_agent::{List, LogTime, Map};

    #[derive(Default)]
    pub struct Meter {
        since: Option<LogTime>,
        readings: List<Reading>,
        totals: Map<(String, u8), u128>,
    }

    pub struct Reading {
        at: LogTime,
        units: u128,
    }

    impl Meter {
        pub fn read(&mut self, at: LogTime, count: u32) {
            self.since = Some(at);
            self.readings.extend((0..count).map(|_| Reading { at, units: u128::MAX }));
            self.totals.put(("a".to_owned(), 1), u128::MAX);
        }
    }
}

/// Exports the only agent, without the last `lost_pages` of its rows. Returns the lines of each table.
async fn export(
    agents: &Agents,
    program: Registry,
    id: &AgentId,
    lost_pages: usize,
) -> Result<[Vec<String>; 3], String> {
    let (_, cell, pages) = save_large(agents).await;
    let mut pages = pages[..pages.len() - lost_pages].iter().map(|(_, page)| Ok(page.0.clone()));
    let (exporter, mut tables) = (Exporter::new(&program, id.module()).unwrap(), <[Vec<String>; 3]>::default());
    exporter.export(id, &cell, &mut pages, &mut |table, line| tables[table].push(line.to_owned()))?;
    Ok(tables)
}

#[tokio::test(start_paused = true)]
async fn rows_keep_wide_numbers_and_a_missing_page_is_noticed() {
    let nodes = Site::new(1, 1).start_all(|_| registry::<meter::Meter>()).await;
    let (agents, program) = (&nodes[0].agents, registry::<meter::Meter>);
    let meter = agents.get::<meter::Meter>("default", "m").unwrap();
    meter.read(LogTime::from_millis(1_500), 10_000).await.unwrap();
    let [states, readings, totals] = export(agents, program(), meter.id(), 0).await.unwrap();
    let (head, time, wide) = (r#"{"_quota":"default","_key":"m""#, r#""1970-01-01T00:00:01.500000Z""#, u128::MAX);
    assert_eq!(states, [format!(r#"{head},"since":{time}}}"#)]);
    assert!(
        readings.into_iter().eq((0..10_000).map(|row| format!(r#"{head},"_row":{row},"at":{time},"units":{wide}}}"#)))
    );
    assert_eq!(totals, [format!(r#"{head},"_row":["a",1],"_value":{wide}}}"#)]);
    assert!(export(agents, program(), meter.id(), 1).await.unwrap_err().contains("use another backup"));
    stop_all(nodes).await;
}

#[test]
fn the_columns_have_their_declared_types() {
    let program = registry::<meter::Meter>();
    let tables = Exporter::new(&program, "meter").unwrap().columns();
    let (time, integer) = (Kind::Time { has_nanos: false, is_far: false }, Kind::Integer { bits: 0 });
    let expected = [
        vec![("since", time.clone())],
        vec![("_row", integer.clone()), ("at", time), ("units", integer.clone())],
        vec![("_row", Kind::List(Kind::Unknown.into())), ("_value", integer)],
    ];
    let own = tables.iter().map(|table| table.named[2..].iter().map(|(name, kind)| (name.as_str(), kind.clone())));
    assert_eq!(Vec::from_iter(own.map(Vec::from_iter)), expected);
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_runs_before_the_rows_are_written() {
    let nodes = Site::new(1, 1).start_all(|_| registry::<diary::Diary>()).await;
    let diary = nodes[0].agents.get::<diary::Diary>("default", "d").unwrap();
    diary.mark(9_000).await.unwrap();
    diary.write(vec!["line".into()]).await.unwrap();
    let [states, lines, _] = export(&nodes[0].agents, registry::<counted::Diary>(), diary.id(), 0).await.unwrap();
    assert_eq!(states, [r#"{"_quota":"default","_key":"d","marks":9000}"#]);
    assert_eq!(lines, [r#"{"_quota":"default","_key":"d","_row":0,"_value":"line"}"#]);
    stop_all(nodes).await;
}
