//! Drives the machine by hand. The simulation runs it against clusters.

use dist_agent_api::bodies::RestoreState;
use dist_agent_core::state_machine::registry::SavedTypes;

use super::*;

fn backup() -> Vec<Block> {
    let mut head = Block::Keyspace { name: "agents".into(), policy: b"{}".to_vec() };
    head.put_types(&SavedTypes::default());
    let agent = |key: &str| Block::Agents { version: 3, agents: vec![(key.to_owned(), vec![1])] };
    let requests = Block::Requests { keyspace: "agents".into(), requests: Default::default() };
    vec![Block::Moment { time: 7 }, head, agent("q/a/1"), agent("q/b/2"), requests]
}

/// Answers like a new cluster, in which each agent has a timer.
fn usual(request: &Request) -> Result<Reply, Error> {
    Ok(match request {
        Request::CheckTypes(_) => Reply::Texts(Vec::new()),
        Request::BeginRestore(begin) => {
            Reply::State(RestoreState { clients_blocked: !begin.partial, ..RestoreState::default() })
        }
        Request::GoLive | Request::EndRestore(_) => Reply::State(RestoreState::default()),
        Request::HasQuota(_) => Reply::Exists(true),
        Request::Restore { block, .. } => {
            let Ok(Block::Agents { agents, .. }) = Block::from_bytes(block) else { return restored(Vec::new(), &[]) };
            return restored(agents.into_iter().map(|(key, _)| key).collect(), &[]);
        }
        _ => Reply::Done,
    })
}

fn restored(held: Vec<String>, failed: &[&str]) -> Result<Reply, Error> {
    let failed = failed.iter().map(|reason| reason.to_string()).collect();
    Ok(Reply::Restored(RestoreCounts { held, failed, ..RestoreCounts::default() }))
}

fn name(request: &Request) -> String {
    match request {
        Request::CheckTypes(check) => format!("types:{}", check.modules.join(",")),
        Request::BeginRestore(_) => "begin".into(),
        Request::Restore { block, .. } => match Block::from_bytes(block).unwrap() {
            Block::Agents { mut agents, .. } => agents.remove(0).0,
            Block::Requests { .. } => "requests".into(),
            _ => "settings".into(),
        },
        Request::Release(release) => format!("release:{}:{}", release.agents.join(","), release.send_effects),
        Request::HasQuota(_) => "quota".into(),
        Request::GoLive => "live".into(),
        _ => "end".into(),
    }
}

/// Answers the newest request first. Returns the requests in the order of their answers.
fn run(options: Options, mut answer: impl FnMut(&Request) -> Result<Reply, Error>) -> (String, Result<Report, Error>) {
    let (mut restore, mut blocks) = (Restore::new(options), Vec::new().into_iter());
    let (mut in_flight, mut answered) = (Vec::new(), Vec::new());
    let result = loop {
        match restore.next_step() {
            Ok(Step::Read(_)) => blocks = backup().into_iter(),
            Ok(Step::NextBlock) => match blocks.next() {
                Some(block) => restore.take_block(block.clone(), &block.to_bytes()).unwrap(),
                None => restore.end_pass(1),
            },
            Ok(Step::Send(ticket, request, _)) => in_flight.push((ticket, request)),
            Ok(Step::Wait) => {
                let (ticket, request) = in_flight.pop().unwrap();
                answered.push(name(&request));
                restore.take_answer(ticket, answer(&request), Duration::ZERO);
            }
            Ok(Step::Note(text)) if text == PART_WARNING => {}
            Ok(Step::Note(text)) => answered.push(format!("({text})")),
            end => break end.map(drop),
        }
    };
    (answered.join(" "), restore.finish(result))
}

fn refused(code: Code) -> Result<Reply, Error> {
    Err(Error::Refused { code: Some(code), detail: None, message: String::new() })
}

#[test]
fn agents_are_released_only_after_all_blocks() {
    let (requests, report) = run(Options::default(), usual);
    assert_eq!(requests, "types:a,b begin settings settings q/b/2 q/a/1 requests release:q/a/1,q/b/2:true end");
    assert!(matches!(report.unwrap().ending, Ending::Unblocked));
}

#[test]
fn other_types_stop_a_restore_before_its_first_write() {
    let conflicts = |request: &Request| match request {
        Request::CheckTypes(_) => Ok(Reply::Texts(vec!["a field is missing".into()])),
        request => usual(request),
    };
    let (requests, report) = run(Options::default(), conflicts);
    assert!(requests == "types:a,b" && matches!(report, Err(Error::OtherTypes(_))), "{requests}");
    assert!(run(Options { ignore_types: true, ..Options::default() }, conflicts).1.is_ok());
    let only = Only::new(&["q/b".into()], &[]).unwrap();
    assert!(run(Options { only, ..Options::default() }, conflicts).0.starts_with("types:b "));
}

#[test]
fn a_failed_agent_keeps_clients_blocked_and_timers_held_unless_the_cluster_was_serving() {
    let fails =
        |request: &Request| if name(request) == "q/a/1" { restored(Vec::new(), &["x"]) } else { usual(request) };
    let (requests, report) = run(Options::default(), fails);
    assert!(requests.ends_with("requests") && matches!(report.unwrap().ending, Ending::Incomplete), "{requests}");
    let serving = |request: &Request| match fails(request) {
        Ok(Reply::State(state)) => Ok(Reply::State(RestoreState { was_serving: true, ..state })),
        other => other,
    };
    assert!(run(Options::default(), serving).0.ends_with("release:q/b/2:false end"));
}

#[test]
fn a_drill_ends_only_on_request_and_after_the_release() {
    for (go_live, end) in [(false, ":true end"), (true, ":true live end")] {
        let mut drill = true;
        let in_drill = |request: &Request| {
            drill &= !matches!(request, Request::GoLive);
            match usual(request) {
                Ok(Reply::State(state)) => Ok(Reply::State(RestoreState { drill, ..state })),
                other => other,
            }
        };
        let (requests, report) = run(Options { go_live, ..Options::default() }, in_drill);
        assert!(requests.ends_with(end) && report.unwrap().is_drill != go_live, "{requests}");
    }
}

#[test]
fn the_reason_for_a_delay_is_noted_once() {
    let delayed = |request: &Request| match usual(request) {
        Ok(Reply::Restored(counts)) => Ok(Reply::Restored(RestoreCounts { delay: Some("a split".into()), ..counts })),
        other => other,
    };
    let requests = run(Options::default(), delayed).0;
    assert!(requests.contains("begin settings (a split) settings") && requests.matches('(').count() == 1, "{requests}");
}

#[test]
fn a_repeated_block_that_replaces_agents_sends_no_commands() {
    for replace in [false, true] {
        let mut has_failed = false;
        let once = |request: &Request| match name(request) == "q/a/1" && !std::mem::replace(&mut has_failed, true) {
            true => refused(Code::UnknownOutcome),
            false => usual(request),
        };
        let (requests, _) = run(Options { replace, ..Options::default() }, once);
        assert!(
            requests.ends_with(&format!("q/a/1 q/a/1 requests release:q/a/1,q/b/2:{} end", !replace)),
            "{requests}"
        );
    }
}

#[test]
fn an_error_says_whether_the_restore_must_be_repeated() {
    let failing = |step: &'static str| {
        run(Options::default(), |request| if name(request) == step { refused(Code::Forbidden) } else { usual(request) })
            .1
    };
    assert!(matches!(failing("begin"), Err(Error::Refused { .. })));
    assert!(matches!(failing("requests"), Err(Error::Unfinished(_))));
    assert!(matches!(failing("end").unwrap().ending, Ending::Unknown(_)));
}
