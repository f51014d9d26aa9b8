//! A client that damages a list, rewinds it, and finally erases it. It also requests purges, so that the nodes rewrite
//! their files during the faults.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::run::Run;
use crate::cluster::{client::Request, counting::QUOTA};

const REWINDS_PER_LIST: u64 = 20;
const LISTS_PER_PURGE: u64 = 2;

pub fn run(run: &Run<'_>) -> Result<String> {
    let ask = |request: Request<'_>| -> Result<Value> { Ok(serde_json::from_slice(&run.send(&request)?)?) };
    run.send(&Request::put("/v1/history/list", br#"{"keep": "1d"}"#).idempotent())?;
    let mut rewinds = 0_u64;
    while !run.is_over() {
        let list = format!("list/rewound-{}", rewinds / REWINDS_PER_LIST);
        let path = |action: &str| format!("/v1/agents/{QUOTA}/{list}/{action}");
        let items = || ask(Request::query(path("query"), br#"{"oldest": {}}"#)).map(|mut body| body["answer"].take());
        let newest = || ask(Request::get(path("history?limit=1"))).map(|body| body["changes"][0].clone());

        let number = run.command(&list, &json!({"append": {"value": rewinds}}))?;
        let (expected, good) = (items()?, newest()?);
        run.pause()?;
        run.command(&list, &json!({"remove": {"number": number}}))?;
        // If a clock was set back, both changes may have the same time, and no rewind can separate them.
        if newest()?["time"] == good["time"] {
            continue;
        }
        run.command(&list, &json!({"append": {"value": "damage", "keep": 2}}))?;
        let body = json!({"to": good["time"], "newest": newest()?["id"]}).to_string();
        let outcome = ask(Request::post(path("rewind"), body.as_bytes()).idempotent())?["outcome"].take();
        let found = items()?;
        ensure!(outcome == "done" && found == expected, "{list} is {outcome}, with {found} instead of {expected}");

        rewinds += 1;
        if rewinds.is_multiple_of(REWINDS_PER_LIST) {
            run.send(&Request::post(path("erase"), b"").idempotent())?;
            ensure!(newest()?.is_null(), "{list} is erased, but still has a history");
        }
        if rewinds.is_multiple_of(REWINDS_PER_LIST * LISTS_PER_PURGE) {
            run.send(&Request::post("/v1/purge", b"{}").idempotent())?;
        }
    }
    Ok(format!("{rewinds} rewinds brought back exactly the earlier rows"))
}
