//! Keeps accounts in etcd. A transfer reads both accounts, and writes them in a `Txn` if neither has changed. Otherwise
//! that `Txn` reads them again.

use anyhow::{Context, Result};

use super::{Etcd, bytes_field, bytes_fields, number_field, put_bytes, put_varint, unary};
use crate::load::Client as _;
use crate::protocols::transfer_load::{Accounts, CENTS};

const TXN: &str = "/etcdserverpb.KV/Txn";
/// The fields of a `TxnRequest`.
const COMPARE: u64 = 1;
const SUCCESS: u64 = 2;
const FAILURE: u64 = 3;
/// The start of a `Compare` of revisions: `target: 2 = MOD`, and the tag of `mod_revision: 6`.
const SAME_REVISION: [u8; 3] = [2 << 3, 2, 6 << 3];

/// Adds a `RequestOp { request_range: 1, request_put: 2 }` to a branch of a `TxnRequest`.
fn add_operation(txn: &mut Vec<u8>, branch: u64, account: u64, cents: Option<u64>) {
    let (mut request, mut operation) = (Vec::new(), Vec::new());
    put_bytes(&mut request, 1, &account.to_be_bytes());
    cents.inspect(|cents| put_bytes(&mut request, 2, &cents.to_be_bytes()));
    put_bytes(&mut operation, if cents.is_some() { 2 } else { 1 }, &request);
    put_bytes(txn, branch, &operation);
}

/// Returns the cents and the revision of each account that a `TxnResponse` has read.
fn accounts_in(response: &[u8]) -> Result<Vec<(u64, u64)>> {
    // TxnResponse { responses: 3 { response_range: 1 { kvs: 2 { mod_revision: 3, value: 5 } } } }
    let read = |operation| {
        let row = bytes_field(bytes_field(operation, 1)?.context("no range")?, 2)?.context("no account")?;
        let cents = u64::from_be_bytes(bytes_field(row, 5)?.context("no value")?.try_into()?);
        Ok((cents, number_field(row, 3)?.context("no revision")?))
    };
    bytes_fields(response, 3)?.into_iter().map(read).collect()
}

impl Etcd {
    async fn read_accounts(&self, caller: u64, accounts: &[u64]) -> Result<Vec<(u64, u64)>> {
        let mut txn = Vec::new();
        accounts.iter().for_each(|account| add_operation(&mut txn, SUCCESS, *account, None));
        accounts_in(&unary(self.channel(caller), TXN, txn.into()).await?)
    }
}

impl Accounts for Etcd {
    async fn open(&self, account: u64) -> Result<()> {
        self.write(account, &CENTS.to_be_bytes()).await
    }

    async fn transfer(&self, caller: u64, from: u64, to: u64) -> Result<()> {
        let mut read = self.read_accounts(caller, &[from, to]).await?;
        loop {
            let mut txn = Vec::new();
            for ((account, change), (cents, revision)) in [(from, -1), (to, 1)].into_iter().zip(read) {
                let mut compare = SAME_REVISION.to_vec();
                put_varint(&mut compare, revision);
                put_bytes(&mut compare, 3, &account.to_be_bytes());
                put_bytes(&mut txn, COMPARE, &compare);
                add_operation(&mut txn, SUCCESS, account, Some(cents.checked_add_signed(change).context("no money")?));
                add_operation(&mut txn, FAILURE, account, None);
            }
            let response = unary(self.channel(caller), TXN, txn.into()).await?;
            // TxnResponse { succeeded: 2 }
            if number_field(&response, 2)? == Some(1) {
                return Ok(());
            }
            read = accounts_in(&response)?;
        }
    }

    async fn balance(&self, account: u64) -> Result<u64> {
        Ok(self.read_accounts(account, &[account]).await?.first().context("no account")?.0)
    }
}
