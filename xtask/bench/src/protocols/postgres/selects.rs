//! Runs a prepared `SELECT`, and compares its rows with the expected ones.

use std::net::SocketAddr;

use anyhow::{Result, ensure};

use super::{COMMAND_COMPLETE, DATA_ROW, EXECUTE, SYNC, exchange, is_complete, message, open, query};
use crate::protocols::pool::Pool;

const BIND_COMPLETE: u8 = b'2';

/// An encoded request, and the beginning of its correct response.
pub struct Select {
    request: Vec<u8>,
    expected: Vec<u8>,
}

impl Select {
    pub fn new(parameter: &str, rows: &[Vec<String>]) -> Select {
        // The counts of formats are 0, so the parameter and the columns are text.
        let bind = [&b"\0page\0\0\0"[..], &fields(&[parameter.to_owned()])[..], &[0, 0][..]].concat();
        let mut expected = message(BIND_COMPLETE, &[]);
        for row in rows {
            expected.extend(message(DATA_ROW, &fields(row)));
        }
        expected.push(COMMAND_COMPLETE);
        Select { request: [message(b'B', &bind).as_slice(), EXECUTE, SYNC].concat(), expected }
    }
}

fn fields(texts: &[String]) -> Vec<u8> {
    let mut bytes = (texts.len() as u16).to_be_bytes().to_vec();
    for text in texts {
        bytes.extend((text.len() as u32).to_be_bytes());
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes
}

/// Connections that have prepared the statement. Clones share them.
#[derive(Clone)]
pub struct Selects(Pool);

impl Selects {
    /// Runs the statements in `fill` once, and prepares `select`, which has one parameter.
    pub async fn connect(address: SocketAddr, connections: usize, fill: &str, select: &str) -> Result<Selects> {
        let setup = "SET plan_cache_mode = force_generic_plan";
        let pool = Pool::open_at(address, connections, |address| open(address, setup)).await?;
        let prepare = format!("PREPARE page (text) AS {select}");
        let mut statements = vec![(0, fill), (0, "VACUUM ANALYZE")];
        statements.extend((0..connections as u64).map(|caller| (caller, prepare.as_str())));
        for (caller, statement) in statements {
            let mut connection = pool.connection(caller).await;
            exchange(&mut connection, &query(statement), COMMAND_COMPLETE).await?;
        }
        Ok(Selects(pool))
    }

    pub async fn run(&self, caller: u64, select: &Select) -> Result<()> {
        let mut connection = self.0.connection(caller).await;
        let response = connection.exchange(&select.request, is_complete).await?;
        ensure!(response.starts_with(&select.expected), "PostgreSQL's answer is wrong: {}", response.escape_ascii());
        Ok(())
    }
}
