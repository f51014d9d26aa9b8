//! A client that keeps budgets in Redis, each as a Redis hash (a map of fields). It implements a minimal subset of
//! Redis's protocol, RESP.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Result, bail};

use super::PeerOptions;
use super::budget_load::{Budgets, UNITS};
use super::pool::{Connection, Pool};

/// A Lua script that takes 1 unit, or returns an error if the budget is used up.
const TAKE: &str = "
    local budget = redis.call('HMGET', KEYS[1], 'units', 'used')
    if tonumber(budget[2]) + 1 > tonumber(budget[1]) then return redis.error_reply('ERR the budget is used up') end
    return redis.call('HINCRBY', KEYS[1], 'used', 1)";

/// A Redis client. Clones share the connections.
#[derive(Clone)]
pub struct Redis {
    pool: Pool,
    /// The SHA-1 digest under which Redis has stored the script [`TAKE`].
    script: Arc<str>,
}

/// Waits until Redis accepts commands, and loads the script.
pub async fn connect(options: &PeerOptions) -> Result<Redis> {
    let pool = Pool::open(options, open).await?;
    let mut connection = pool.connection(0).await;
    let script = Arc::from(call(&mut connection, &["SCRIPT", "LOAD", TAKE]).await?);
    drop(connection);
    Ok(Redis { pool, script })
}

async fn open(address: SocketAddr) -> Result<Connection> {
    let mut connection = Connection::open(address).await?;
    call(&mut connection, &["PING"]).await?;
    Ok(connection)
}

impl Budgets for Redis {
    async fn create(&self, budget: u64) -> Result<()> {
        let (key, units) = (budget.to_string(), UNITS.to_string());
        let mut connection = self.pool.connection(budget).await;
        call(&mut connection, &["HSET", key.as_str(), "units", units.as_str(), "used", "0"]).await?;
        Ok(())
    }

    async fn take_one(&self, caller: u64, budget: u64) -> Result<()> {
        let key = budget.to_string();
        let mut connection = self.pool.connection(caller).await;
        call(&mut connection, &["EVALSHA", &*self.script, "1", key.as_str()]).await?;
        Ok(())
    }

    async fn used(&self, budget: u64) -> Result<u64> {
        let key = budget.to_string();
        let mut connection = self.pool.connection(budget).await;
        let used = call(&mut connection, &["HGET", key.as_str(), "used"]).await?;
        Ok(used.parse()?)
    }
}

/// Sends a command, and returns its reply, which must be a number or a string of one line.
async fn call<'a>(connection: &'a mut Connection, command: &[&str]) -> Result<&'a str> {
    let request = request(command);
    let response = std::str::from_utf8(connection.exchange(request.as_bytes(), is_complete).await?)?.trim_end();
    match (response.split_at_checked(1), response.split_once("\r\n")) {
        (Some(("+" | ":", reply)), _) | (Some(("$", _)), Some((_, reply))) => Ok(reply),
        _ => bail!("Redis answered {} with {response:?}", command[0]),
    }
}

fn request(command: &[&str]) -> String {
    let mut request = format!("*{}\r\n", command.len());
    for word in command {
        request.extend(["$", word.len().to_string().as_str(), "\r\n", *word, "\r\n"]);
    }
    request
}

fn is_complete(response: &[u8]) -> bool {
    // A response that begins with `$` is a *bulk string*: one line with the length, and one with the content. The
    // length -1 means that the value is missing, and then there is no second line.
    let lines = if response.starts_with(b"$") && !response.starts_with(b"$-") { 2 } else { 1 };
    response.iter().filter(|byte| **byte == b'\n').count() >= lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_an_array_of_bulk_strings() {
        assert_eq!(request(&["GET", "17"]), "*2\r\n$3\r\nGET\r\n$2\r\n17\r\n");
    }

    #[test]
    fn a_response_is_complete_with_its_last_byte() {
        for response in ["+PONG\r\n", ":17\r\n", "$2\r\n17\r\n", "$-1\r\n", "-ERR no\r\n"].map(str::as_bytes) {
            for length in 0..=response.len() {
                assert_eq!(is_complete(&response[..length]), length == response.len(), "{length} of {response:?}");
            }
        }
    }
}
