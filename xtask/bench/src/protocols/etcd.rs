//! A client of etcd's gRPC API: put, linearizable get, and a status request to find the leader. The few messages are
//! encoded by hand.

mod accounts;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http::uri::PathAndQuery;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use super::grpc::BytesCodec;
use super::zones::NodeClient;
use super::{Client, PeerOptions};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// How long the members may take to start and to elect a leader.
const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// The number of connections to a member. Requests are spread over them by key. A single connection seemed to limit
/// etcd's throughput.
const CONNECTIONS: usize = 8;

/// A client of one etcd member. Clones share the connections.
#[derive(Clone)]
pub struct Etcd {
    channels: Vec<Channel>,
}

/// Connects to the leader, once there is one.
pub async fn connect(options: &PeerOptions) -> Result<Etcd> {
    let deadline = Instant::now() + WAIT_LIMIT;
    loop {
        for member in &options.members {
            if let Ok(etcd) = Etcd::connect(member.address).await
                && let Ok(true) = etcd.leads().await
            {
                return Ok(etcd);
            }
        }
        ensure!(Instant::now() < deadline, "etcd has no leader after {WAIT_LIMIT:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Connects to each member, once there is a leader.
pub async fn connect_to_each(options: &PeerOptions) -> Result<Vec<Etcd>> {
    connect(options).await?;
    try_join_all(options.members.iter().map(|member| Etcd::connect(member.address))).await
}

impl NodeClient for Etcd {
    async fn leads(&self) -> Result<bool> {
        let status = unary(self.channel(0), STATUS, Bytes::new()).await?;
        // StatusResponse { header: 1 { member_id: 2 }, leader: 4 }
        let header = bytes_field(&status, 1)?.context("no header")?;
        let (member, leader) = (number_field(header, 2)?, number_field(&status, 4)?);
        Ok(leader.is_some() && member == leader)
    }
}

async fn unary(channel: Channel, path: &'static str, message: Bytes) -> Result<Bytes> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await?;
    Ok(grpc.unary(Request::new(message), PathAndQuery::from_static(path), BytesCodec).await?.into_inner())
}

impl Etcd {
    async fn connect(member: SocketAddr) -> Result<Etcd> {
        let endpoint = Endpoint::from_shared(format!("http://{member}"))?.tcp_nodelay(true);
        Ok(Etcd { channels: try_join_all((0..CONNECTIONS).map(|_| endpoint.connect())).await? })
    }

    fn channel(&self, key: u64) -> Channel {
        self.channels[key as usize % self.channels.len()].clone()
    }
}

impl Client for Etcd {
    async fn write(&self, key: u64, body: &[u8]) -> Result<()> {
        // PutRequest { key: 1, value: 2 }
        let mut message = Vec::with_capacity(body.len() + 16);
        put_bytes(&mut message, 1, &key.to_be_bytes());
        put_bytes(&mut message, 2, body);
        unary(self.channel(key), PUT, message.into()).await.map(drop)
    }

    async fn read(&self, key: u64, body: &[u8]) -> Result<()> {
        // RangeRequest { key: 1 }, linearizable unless the field `serializable` is set
        let mut message = Vec::with_capacity(16);
        put_bytes(&mut message, 1, &key.to_be_bytes());
        let answer = unary(self.channel(key), RANGE, message.into()).await?;
        // RangeResponse { kvs: 2 { value: 5 } }
        let row = bytes_field(&answer, 2)?.context("the key is not there")?;
        ensure!(bytes_field(row, 5)? == Some(body), "key {key} has a wrong value");
        Ok(())
    }
}

const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const BYTES: u64 = 2;
const FIXED_32: u64 = 5;

enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

fn put_varint(to: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        to.push(value as u8 | 0x80);
        value >>= 7;
    }
    to.push(value as u8);
}

fn put_bytes(to: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    put_varint(to, field << 3 | BYTES);
    put_varint(to, bytes.len() as u64);
    to.extend_from_slice(bytes);
}

fn take<'a>(from: &mut &'a [u8], count: usize) -> Result<&'a [u8]> {
    let (taken, rest) = from.split_at_checked(count).context("the message is truncated")?;
    *from = rest;
    Ok(taken)
}

fn take_varint(from: &mut &[u8]) -> Result<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = take(from, 1)?[0];
        value |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    bail!("a varint has more than 64 bits")
}

/// Returns the first field with this number.
fn field(mut message: &[u8], wanted: u64) -> Result<Option<Field<'_>>> {
    take_field(&mut message, wanted)
}

fn bytes_fields(mut message: &[u8], wanted: u64) -> Result<Vec<&[u8]>> {
    let mut all = Vec::new();
    while let Some(Field::Bytes(bytes)) = take_field(&mut message, wanted)? {
        all.push(bytes);
    }
    Ok(all)
}

fn take_field<'a>(rest: &mut &'a [u8], wanted: u64) -> Result<Option<Field<'a>>> {
    while !rest.is_empty() {
        let tag = take_varint(rest)?;
        let found = match tag & 7 {
            VARINT => Field::Number(take_varint(rest)?),
            BYTES => {
                let length = take_varint(rest)?;
                Field::Bytes(take(rest, usize::try_from(length)?)?)
            }
            FIXED_64 => Field::Bytes(take(rest, 8)?),
            FIXED_32 => Field::Bytes(take(rest, 4)?),
            other => bail!("a field has the unknown wire type {other}"),
        };
        if tag >> 3 == wanted {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

fn bytes_field(message: &[u8], wanted: u64) -> Result<Option<&[u8]>> {
    match field(message, wanted)? {
        Some(Field::Bytes(bytes)) => Ok(Some(bytes)),
        Some(Field::Number(_)) => bail!("field {wanted} is a number"),
        None => Ok(None),
    }
}

fn number_field(message: &[u8], wanted: u64) -> Result<Option<u64>> {
    match field(message, wanted)? {
        Some(Field::Number(number)) => Ok(Some(number)),
        Some(Field::Bytes(_)) => bail!("field {wanted} is not a number"),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_behind_others_and_broken_messages_are_errors() {
        let mut message = vec![0x08, 0x96, 0x01, 0x11, 1, 2, 3, 4, 5, 6, 7, 8];
        put_bytes(&mut message, 2, b"testing");
        put_bytes(&mut message, 300, &[7; 200]);
        assert_eq!(number_field(&message, 1).unwrap(), Some(150));
        assert_eq!(bytes_field(&message, 2).unwrap(), Some(&[1, 2, 3, 4, 5, 6, 7, 8][..]));
        assert_eq!(bytes_field(&message, 300).unwrap(), Some(&[7; 200][..]));
        assert_eq!(bytes_field(&message, 9).unwrap(), None);
        assert!(bytes_field(&message, 1).is_err());
        assert!(bytes_field(&message[..message.len() - 1], 300).is_err());
        assert!(number_field(&[0xFF; 20], 1).is_err());
    }
}
