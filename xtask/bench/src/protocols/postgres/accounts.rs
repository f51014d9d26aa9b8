//! Keeps accounts in one table. A transfer is a single `UPDATE`, which locks its rows in the order of their ids. So no
//! deadlock can occur, and the hot account is locked last.

use anyhow::Result;

use super::{execute, open, select_number};
use crate::protocols::PeerOptions;
use crate::protocols::pool::Pool;
use crate::protocols::transfer_load::{Accounts, CENTS};

#[derive(Clone)]
pub struct Table(Pool);

/// Creates the table, and prepares the statements on each connection.
pub async fn connect(options: &PeerOptions) -> Result<Table> {
    let setup = format!(
        "CREATE TABLE IF NOT EXISTS accounts (id bigint PRIMARY KEY, cents bigint NOT NULL CHECK (cents >= 0));
         PREPARE open (bigint) AS INSERT INTO accounts VALUES ($1, {CENTS});
         PREPARE transfer (bigint, bigint) AS
             UPDATE accounts SET cents = cents + CASE id WHEN $1 THEN -1 ELSE 1 END WHERE id IN ($1, $2);
         SET plan_cache_mode = force_generic_plan;
         SET enable_bitmapscan = off"
    );
    Ok(Table(Pool::open(options, |address| open(address, &setup)).await?))
}

impl Accounts for Table {
    async fn open(&self, account: u64) -> Result<()> {
        execute(&self.0, account, "open", &[&account.to_be_bytes()], "INSERT 0 1").await
    }

    async fn transfer(&self, caller: u64, from: u64, to: u64) -> Result<()> {
        execute(&self.0, caller, "transfer", &[&from.to_be_bytes(), &to.to_be_bytes()], "UPDATE 2").await
    }

    async fn balance(&self, account: u64) -> Result<u64> {
        select_number(&self.0, account, &format!("SELECT cents FROM accounts WHERE id = {account}")).await
    }
}
