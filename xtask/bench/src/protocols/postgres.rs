//! A client that keeps budgets in PostgreSQL. It implements a minimal subset of the wire protocol, version 3.0. A
//! message has one byte for its type, four bytes for its length, and a body.

pub mod accounts;
pub mod chats;
pub mod selects;

use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};

use super::PeerOptions;
use super::budget_load::{Budgets, UNITS};
use super::pool::{Connection, Pool};

/// The body of the first message: the protocol's version, and the session's parameters.
const STARTUP: &[u8] = b"\0\x03\0\0user\0postgres\0\0";
const SETUP: &str = "
    CREATE TABLE IF NOT EXISTS budgets (id bigint PRIMARY KEY, units bigint NOT NULL, used bigint NOT NULL);
    PREPARE take (bigint) AS UPDATE budgets SET used = used + 1 WHERE id = $1 AND used + 1 <= units";
/// The start of a `Bind` message's body. This message creates a *portal*: a prepared statement with values for its
/// parameters. The body begins with the portal's name, which is empty, and the statement's name. It then declares one
/// parameter format (binary), and one parameter of 8 bytes.
const BIND: &[u8] = b"\0take\0\0\x01\0\x01\0\x01\0\0\0\x08";
/// An `Execute` message for the unnamed portal, without a limit on rows.
const EXECUTE: &[u8] = b"E\0\0\0\x09\0\0\0\0\0";
/// A `Sync` message, which commits the implicit transaction.
const SYNC: &[u8] = b"S\0\0\0\x04";

const COMMAND_COMPLETE: u8 = b'C';
const DATA_ROW: u8 = b'D';
const ERROR: u8 = b'E';
const READY_FOR_QUERY: u8 = b'Z';

/// A PostgreSQL client. Clones share the connections.
#[derive(Clone)]
pub struct Postgres(Pool);

/// Waits until PostgreSQL accepts connections. Then creates the table, and prepares the `UPDATE` statement on each
/// connection.
pub async fn connect(options: &PeerOptions) -> Result<Postgres> {
    Ok(Postgres(Pool::open(options, |address| open(address, SETUP)).await?))
}

/// Opens a connection, and runs the statements in `setup` on it.
async fn open(address: SocketAddr, setup: &str) -> Result<Connection> {
    let mut connection = Connection::open(address).await?;
    // The startup message has no type byte, so leave out the first byte.
    exchange(&mut connection, &message(0, STARTUP)[1..], READY_FOR_QUERY).await?;
    exchange(&mut connection, &query(setup), COMMAND_COMPLETE).await?;
    Ok(connection)
}

impl Budgets for Postgres {
    async fn create(&self, budget: u64) -> Result<()> {
        let insert = query(&format!("INSERT INTO budgets VALUES ({budget}, {UNITS}, 0)"));
        let mut connection = self.0.connection(budget).await;
        exchange(&mut connection, &insert, COMMAND_COMPLETE).await?;
        Ok(())
    }

    async fn take_one(&self, caller: u64, budget: u64) -> Result<()> {
        // The last two bytes of `Bind` are the number of result formats. 0 selects the default format.
        let bind = message(b'B', &[BIND, &budget.to_be_bytes()[..], &[0, 0][..]].concat());
        let request = [bind.as_slice(), EXECUTE, SYNC].concat();
        let mut connection = self.0.connection(caller).await;
        let tag = exchange(&mut connection, &request, COMMAND_COMPLETE).await?;
        ensure!(tag == b"UPDATE 1\0", "PostgreSQL refused a unit of budget {budget}");
        Ok(())
    }

    async fn used(&self, budget: u64) -> Result<u64> {
        select_number(&self.0, budget, &format!("SELECT used FROM budgets WHERE id = {budget}")).await
    }
}

/// Runs a prepared statement with binary parameters. Its result must have the tag `expected`.
async fn execute(pool: &Pool, caller: u64, statement: &str, parameters: &[&[u8]], expected: &str) -> Result<()> {
    let mut bind = format!("\0{statement}\0\0\x01\0\x01").into_bytes();
    bind.extend((parameters.len() as u16).to_be_bytes());
    for parameter in parameters {
        bind.extend((parameter.len() as u32).to_be_bytes());
        bind.extend_from_slice(parameter);
    }
    bind.extend([0, 0]);
    let request = [&message(b'B', &bind), EXECUTE, SYNC].concat();
    let mut connection = pool.connection(caller).await;
    let tag = String::from_utf8_lossy(exchange(&mut connection, &request, COMMAND_COMPLETE).await?);
    ensure!(tag.trim_end_matches('\0') == expected, "PostgreSQL answered {tag:?} instead of {expected:?}");
    Ok(())
}

/// Runs a query whose result is one number.
async fn select_number(pool: &Pool, caller: u64, select: &str) -> Result<u64> {
    let mut connection = pool.connection(caller).await;
    let row = exchange(&mut connection, &query(select), DATA_ROW).await?;
    // The number of columns takes 2 bytes, and the length of the first column takes 4.
    let digits = row.get(6..).context("the row is truncated")?;
    Ok(std::str::from_utf8(digits)?.parse()?)
}

/// Sends a request, and reads the whole response. PostgreSQL ends the response only after it has committed the
/// transaction. Returns the body of the response's first message with the type `wanted`.
async fn exchange<'a>(connection: &'a mut Connection, request: &[u8], wanted: u8) -> Result<&'a [u8]> {
    let response = connection.exchange(request, is_complete).await?;
    if let Some(error) = find(response, ERROR) {
        bail!("PostgreSQL reported an error: {}", String::from_utf8_lossy(error).replace('\0', " "));
    }
    find(response, wanted).with_context(|| format!("PostgreSQL sent no message of the type {}", char::from(wanted)))
}

fn is_complete(response: &[u8]) -> bool {
    // After a fatal error, the server closes the connection without a `ReadyForQuery` message.
    find(response, READY_FOR_QUERY).or_else(|| find(response, ERROR)).is_some()
}

/// Returns the body of the first message with the type `wanted`; `None` until that message has arrived completely.
fn find(mut response: &[u8], wanted: u8) -> Option<&[u8]> {
    loop {
        let (&kind, rest) = response.split_first()?;
        let (length, rest) = rest.split_first_chunk::<4>()?;
        let (body, rest) = rest.split_at_checked((u32::from_be_bytes(*length) as usize).checked_sub(4)?)?;
        if kind == wanted {
            return Some(body);
        }
        response = rest;
    }
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u32 + 4).to_be_bytes();
    [&[kind][..], &length[..], body].concat()
}

fn query(text: &str) -> Vec<u8> {
    message(b'Q', format!("{text}\0").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_complete_with_its_last_byte() {
        let response = b"2\0\0\0\x04C\0\0\0\x0dUPDATE 1\0Z\0\0\0\x05I";
        for length in 0..response.len() {
            assert!(!is_complete(&response[..length]), "{length} bytes");
        }
        assert!(is_complete(response));
        assert_eq!(find(response, COMMAND_COMPLETE), Some(&b"UPDATE 1\0"[..]));
        assert!(is_complete(&message(ERROR, b"SFATAL\0\0")));
    }
}
