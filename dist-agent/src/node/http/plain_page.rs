//! The page at `/` for clients whose `Accept` header does not ask for HTML. It shows the same tables as `ctl`, in a
//! minimal HTML page that reloads itself.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use dist_agent_core::error::AgentError;
use dist_agent_core::node_support::quota_limits::read_all;
use dist_agent_ctl::table;
use dist_agent_monitor::serving::Serving;
use raft_kv::KvError;
use raft_kv::limits::MAX_SHARDS;
use serde_json::{Value, json};

use super::dashboard::escape;
use super::quotas;

/// How often the page reloads itself.
const REFRESH_SECONDS: u32 = 2;

/// The timeout for reaching the cluster group, and for reading the shards and the quotas.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of quotas on the page.
const MAX_QUOTAS: u32 = 100;

/// The maximum number of rows in one table. A line below the table says how many rows were left out.
const MAX_ROWS: usize = 200;

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;margin:2rem;color:#1a1a1a;background:#fff}h1{font-size:\
1.4rem}h2{font-size:1.1rem;margin:1.8rem 0 .4rem}.bad{color:#b00020;font-weight:600}.note{color:#666}\
@media(prefers-color-scheme:dark){body{color:#e4e4e4;background:#161616}.note{color:#aaa}.bad{color:#ff6b6b}}";

/// Returns the page for a node that serves requests. Parts that cannot be read in time are left out, and the page says
/// so.
pub(super) async fn page(serving: &Serving) -> String {
    let (is_current, shards, quotas) = tokio::join!(
        serving.fleet().catch_up(TIMEOUT),
        in_time("shards", shards(serving)),
        in_time("quotas", first_quotas(serving))
    );
    let gaps: Vec<String> = [&shards, &quotas].into_iter().filter_map(|rows| rows.clone().err()).collect();
    let lists = json!({
        "nodes": serving.nodes(is_current),
        "groups": serving.groups(is_current),
        "shards": shards.ok(),
        "quotas": quotas.ok(),
    });
    render(serving.fleet().name().as_str(), &lists, &gaps)
}

async fn in_time<E: Display>(
    what: &str,
    reading: impl Future<Output = Result<Vec<Value>, E>>,
) -> Result<Vec<Value>, String> {
    match tokio::time::timeout(TIMEOUT, reading).await {
        Ok(rows) => rows.map_err(|error| format!("The {what} are not shown: {error}")),
        Err(_) => Err(format!("The {what} are not shown: reading them timed out")),
    }
}

async fn shards(serving: &Serving) -> Result<Vec<Value>, KvError> {
    let mut rows = Vec::new();
    for keyspace in serving.kv.keyspaces().await? {
        for shard in serving.shards(&keyspace.name, None, MAX_SHARDS).await? {
            let mut row = json!(shard);
            row["keyspace"] = keyspace.name.clone().into();
            rows.push(row);
        }
    }
    Ok(rows)
}

async fn first_quotas(serving: &Serving) -> Result<Vec<Value>, AgentError> {
    let names = serving.agents.quotas().list(None, MAX_QUOTAS, TIMEOUT).await?;
    let found = read_all(serving.agents.quotas(), &names, TIMEOUT).await?;
    Ok(found.iter().map(|quota| json!(quotas::row(quota))).collect())
}

fn render(node: &str, lists: &Value, gaps: &[String]) -> String {
    let rows = |list: &str| lists[list].as_array().map(Vec::as_slice).unwrap_or_default();
    let (nodes, groups) = (rows("nodes"), rows("groups"));
    let active = nodes.iter().filter(|node| node["state"] == "active").count();
    let leaderless = groups.iter().filter(|group| group["leader"].is_null()).count();
    let agents: u64 = rows("quotas").iter().filter_map(|quota| quota["count"].as_u64()).sum();
    let agents = if lists["quotas"].is_null() { "an unknown number of".to_owned() } else { agents.to_string() };
    let summary = format!(
        "{active} of {} nodes active, {} groups, {leaderless} without a leader, {agents} agents",
        nodes.len(),
        groups.len()
    );
    let mut body = String::new();
    paragraph(&mut body, if leaderless > 0 || active < nodes.len() { "bad" } else { "" }, &summary);
    for gap in gaps {
        paragraph(&mut body, "bad", gap);
    }
    for (title, list) in [("Nodes", "nodes"), ("Groups", "groups"), ("Shards", "shards"), ("Agents by quota", "quotas")]
    {
        let rows = rows(list);
        let mut first = rows[..rows.len().min(MAX_ROWS)].to_vec();
        first.iter_mut().filter(|row| row["limit"].is_null()).for_each(|row| row["limit"] = "unlimited".into());
        let fields: &[&str] = match list {
            "nodes" => &["name", "state", "zone", "address", "http", "replicas", "leads"],
            "groups" => &["name", "state", "leader", "replicas", "term"],
            "shards" => &["keyspace", "group", "lower", "upper", "keys", "bytes", "phase"],
            _ => &["quota", "limit", "rate_limit", "count", "bytes", "max_bytes"],
        };
        // Writing to a string cannot fail.
        let _ = write!(body, "<h2>{title}</h2><pre>{}</pre>", escape(&table::of_json(&first.into(), fields)));
        if rows.is_empty() {
            paragraph(&mut body, "note", if lists[list].is_null() { "unknown" } else { "none" });
        } else if rows.len() > MAX_ROWS {
            paragraph(&mut body, "note", &format!("and {} more", rows.len() - MAX_ROWS));
        }
    }
    document(&format!("Cluster, as {node} sees it"), &body)
}

/// Returns the page for a node that is starting or stopping.
pub(super) fn starting(reason: &str) -> String {
    document("This node does not serve requests", &format!("<p class=\"bad\">{}</p>", escape(reason)))
}

fn document(title: &str, body: &str) -> String {
    let title = escape(title);
    format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">\
         <meta http-equiv=\"refresh\" content=\"{REFRESH_SECONDS}\"><title>{title}</title><style>{STYLE}</style>\
         </head><body><h1>{title}</h1>{body}</body></html>\n"
    )
}

fn paragraph(body: &mut String, class: &str, text: &str) {
    let _ = write!(body, "<p class=\"{class}\">{}</p>", escape(text));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lists() -> Value {
        json!({
            "nodes": [
                {"name": "n1", "state": "active", "zone": "<z&1>"},
                {"name": "n2", "state": "unreachable", "zone": "<z&1>"},
            ],
            "groups": [
                {"name": "cluster", "state": "active", "leader": "n1", "replicas": ["n1", "n2"], "term": 3},
                {"name": "k/1", "state": "leaderless", "leader": null, "replicas": ["n1", "n2"], "term": 3},
            ],
            "shards": [{"keyspace": "demo", "group": "k/1", "lower": 0, "upper": u32::MAX, "phase": "unknown"}],
            "quotas": [{"quota": "acme", "limit": null, "count": 7}],
        })
    }

    #[test]
    fn the_page_shows_everything_and_lets_no_markup_in() {
        let page = render("n1", &lists(), &["what <b>".to_owned()]);
        for text in ["n1", "n2", "unreachable", "k/1", "demo", "acme", "unlimited", "1 of 2 nodes active", "7 agents"] {
            assert!(page.contains(text), "{text}");
        }
        assert!(page.contains("&lt;z&amp;1&gt;") && !page.contains("<z&1>"));
        assert!(page.contains("what &lt;b&gt;"));
        assert!(page.contains("http-equiv=\"refresh\""));
        assert!(!page.contains("http://") && !page.contains("https://"), "no external assets");
    }

    #[test]
    fn a_list_that_could_not_be_read_is_not_shown_as_empty() {
        let mut lists = lists();
        lists["quotas"] = Value::Null;
        let page = render("n1", &lists, &[]);
        assert!(page.contains("an unknown number of agents") && !page.contains(">none<"), "{page}");
    }

    #[test]
    fn long_tables_are_cut() {
        let mut lists = lists();
        lists["quotas"] = vec![lists["quotas"][0].clone(); MAX_ROWS + 7].into();
        assert!(render("n1", &lists, &[]).contains("and 7 more"));
    }
}
