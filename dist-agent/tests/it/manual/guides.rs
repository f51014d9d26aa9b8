//! Runs those examples of the guides that doctests can only compile, because they need a node.
//!
//! All examples become modules of one program, which is compiled once. The variable `EXAMPLE` names the module whose
//! `main` runs. Without it, the program is a node that calls the examples' functions, and logs when all have passed.

use std::fs;
use std::path::Path;

use serde_json::json;

use super::repository;
use crate::outside::rustc;
use crate::support::{Cluster, START, free_udp, until};

/// The examples with a `main`. Each has a module name, a page, and a text that identifies the page's code block.
const PROGRAMS: [(&str, &str, &str); 5] = [
    ("routes", "build/own-server.md", "async fn vote"),
    ("background", "build/own-server.md", "a minute has passed"),
    ("job", "build/timers.md", "nightly"),
    ("task", "build/tasks.md", "sink_fn"),
    ("batch", "build/backlogs.md", "insert_rows"),
];

/// The other examples: a page, a text that identifies the code block, the block's agent if any, and the code that
/// checks the block. That code has the variable `agents`.
const CHECKS: [(&str, &str, &str, &str); 10] = [
    (
        "build/agents.md",
        "async fn shop",
        "account::Account",
        r#"shop(agents).await?;
        assert_eq!(agents.get::<account::Account>("acme", "ann")?.balance().await?, 70);"#,
    ),
    (
        "build/agents.md",
        "#[foreign]",
        "profile::Profile",
        r#"agents.get::<profile::Profile>("acme", "ann")?.set(serde_json::json!({"dark": true})).await?;"#,
    ),
    (
        "build/versions.md",
        "fn escalate",
        "ticket::Ticket",
        r#"agents.get::<ticket::Ticket>("acme", "7")?.escalate(2).await?;"#,
    ),
    (
        "build/callers.md",
        "fn allows",
        "order::Order",
        r#"let order = agents.get::<order::Order>("acme", "o7")?;
        let error = order.place("ann".into(), "Main Street".into()).await.unwrap_err();
        assert!(error.to_string().contains("allow"), "{error}");"#,
    ),
    (
        "build/queries.md",
        "async fn follow",
        "door::Door",
        r#"let door = || agents.get::<door::Door>("acme", "front");
        door()?.enter().await?;
        assert!(has_opened(door()?).await?);
        tokio::spawn(follow(door()?));"#,
    ),
    (
        "build/budgets.md",
        "async fn complete",
        "",
        "complete(agents, async { 700 }).await.map_err(|error| error.to_string())?;",
    ),
    (
        "build/many-agents.md",
        "async fn report",
        "meter::Meter",
        r#"agents.get::<meter::Meter>("default", "m1")?.add(5).await?;
        report(agents).await?;"#,
    ),
    (
        "build/own-server.md",
        "async fn log_in",
        "",
        r#"log_in(agents).await?;
        assert!(agents.keys("sessions")?.get("s-17").await?.is_none());"#,
    ),
    (
        "build/own-server.md",
        "async fn connect",
        "",
        r#"Identity::dev(argument("--dev-tls"), "web1")?;
        let client = connect().await.map_err(|error| error.to_string())?;
        client.keys("sessions")?.put("s-18", "cy").await?;
        assert!(agents.keys("sessions")?.get("s-18").await?.is_some());"#,
    ),
    (
        "layers.md",
        "async fn serve",
        "",
        r#"let start = async |name, port| serve(name, port).await.map_err(|error| error.to_string());
        let (first, _second, _third) = tokio::try_join!(start("n1", 7001), start("n2", 7002), start("n3", 7003))?;
        assert_eq!(first.query(()).await?, 3);"#,
    ),
];

const PASSED: &str = "all examples have passed";

/// Returns the page's only Rust block that contains `text`.
fn block(page: &str, text: &str) -> String {
    let content = fs::read_to_string(repository().join("docs").join(page)).unwrap();
    let blocks = content.split("```").skip(1).step_by(2);
    let found = Vec::from_iter(blocks.filter(|block| block.starts_with("rust") && block.contains(text)));
    assert_eq!(found.len(), 1, "{page} must have one Rust block with {text:?}");
    found[0].split_once('\n').unwrap().1.to_owned()
}

fn source() -> String {
    let (mut modules, mut mains, mut registrations, mut checks) = <(String, String, String, String)>::default();
    for (name, page, text) in PROGRAMS {
        let block = block(page, text).replace("fn main()", "pub fn main()");
        modules += &format!("mod {name} {{ {block} }}\n");
        mains += &format!("Ok({name:?}) => return {name}::main(),\n");
    }
    for (number, (page, text, agent, check)) in CHECKS.into_iter().enumerate() {
        let (block, agent) =
            (block(page, text), if agent.is_empty() { String::new() } else { format!(".agent::<{agent}>()") });
        modules += &format!(
            "mod example_{number} {{
                {block}
                pub fn register(node: dist_agent::NodeBuilder) -> dist_agent::NodeBuilder {{ node{agent} }}
                pub async fn check(agents: &dist_agent::Agents) -> super::Checked {{ {check} Ok(()) }}
            }}\n"
        );
        registrations += &format!("let node = example_{number}::register(node);\n");
        checks += &format!("example_{number}::check(node.agents()).await.expect({text:?});\n");
    }
    format!(
        r#"{modules}
        type Checked = Result<(), Box<dyn std::error::Error + Send + Sync>>;

        fn main() -> std::process::ExitCode {{
            match std::env::var("EXAMPLE").as_deref() {{ {mains} _ => {{}} }}
            let node = dist_agent::Node::builder().built_in_modules();
            {registrations}
            let check_all = async |node: dist_agent::NodeHandle| {{
                node.agents().quotas().put("acme", None, std::time::Duration::from_secs(30)).await.unwrap();
                {checks}
                eprintln!({PASSED:?});
            }};
            node.run(move |node| async move {{
                let runtime = tokio::runtime::Handle::current();
                Ok(tokio::task::spawn_blocking(move || runtime.block_on(check_all(node))).await?)
            }})
            .main()
        }}"#
    )
}

/// Compiles the program. It gets free ports, and keeps its files in `folder`.
fn compile(folder: &Path) {
    let mut source = source()
        .replace(r#""10.0.0.1:7101""#, r#"argument("--listen")"#)
        .replace(r#"Identity::load("tls""#, r#"Identity::load(argument("--dev-tls")"#)
        .replace("argument(", "crate::argument(")
        .replace(r#"Identity::dev("tls""#, &format!("Identity::dev({:?}", folder.join("tls")))
        .replace("data/{name}", &format!("{}/{{name}}", folder.display()));
    for port in 7001..=7003 {
        let free = free_udp().port();
        for before in ['(', ' '] {
            source = source.replace(&format!("{before}{port})"), &format!("{before}{free})"));
        }
    }
    source += "fn argument(flag: &str) -> String { std::env::args().skip_while(|one| one != flag).nth(1).unwrap() }";
    fs::write(folder.join("examples.rs"), source).unwrap();
    let mut rustc = rustc(&["dist-agent", "rafted-value", "batched-comm", "serde_json", "tokio"]);
    let output = rustc.args(["examples.rs", "--allow=unused"]).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "long"]
fn the_examples_that_need_a_node_run() {
    let folder = tempfile::tempdir().unwrap();
    compile(folder.path());
    let program = folder.path().join("examples");
    let start = |example| Cluster::with(&program, &[("EXAMPLE", example)], 1, true, &[]);

    let checks = start("");
    until(START, PASSED, || match checks.nodes[0].logged() {
        log if log.contains(PASSED) => Ok(()),
        log => Err(log),
    });

    let routes = start("routes");
    routes.client(0).post("/boost/song", "").expect(200);
    assert_eq!(routes.client(0).post("/vote/song", "").json(), 101);

    let job = start("job");
    until(START, "the job has a timer", || {
        job.client(0).get("/v1/agents/default/report/all").json()["next_timeout"].as_str().map(drop)
    });

    let task = start("task");
    task.client(0).post("/v1/agents/default/chat/c1/command", r#"{"say": {"text": "hi"}}"#).expect(200);
    let answers = || task.client(0).get("/v1/agents/default/chat/c1").json()["collections"][0]["rows"].clone();
    until(START, "the task has answered", || (answers() == json!(1)).then_some(()));

    for example in ["background", "batch"] {
        let mut cluster = start(example);
        let process = cluster.nodes[0].process();
        process.signal("TERM");
        assert!(process.wait(START).success(), "{example}");
    }
}
