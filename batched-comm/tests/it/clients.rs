//! Tests clients: endpoints that open connections, but accept none. Several clients can share one certificate.

use batched_comm::error::ConnectError;
use batched_comm::{Endpoint, EndpointConfig, Identity, NodeName};

use crate::support::*;

async fn client(identity: &Identity) -> Endpoint {
    Endpoint::bind_with(any_port(), identity.clone(), EndpointConfig::new().as_client()).await.unwrap()
}

fn names(endpoint: &Endpoint) -> Vec<NodeName> {
    endpoint.peers().into_iter().map(|peer| peer.name).collect()
}

#[tokio::test]
async fn clients_with_one_certificate_are_peers_of_their_own_and_forgotten_when_they_are_gone() {
    let identity = ca().issue("a").unwrap();
    let node = Endpoint::bind(any_port(), identity.clone()).await.unwrap();
    let mut mailbox = node.mailbox("who", 10).unwrap();
    tokio::spawn(async move {
        while let Some(incoming) = mailbox.recv().await {
            let from = Note { number: 0, text: incoming.from.to_string() };
            incoming.reply(&from).unwrap();
        }
    });
    let clients = [client(&identity).await, client(&identity).await, client(&identity).await];
    for round in 0..3 {
        for client in &clients {
            client.set_peer(node.name(), vec![node.local_address()]);
            let answer = client.call(&at(&node, "who"), &note(round), DEADLINE).await.unwrap();
            assert_eq!(answer.text, client.name().as_str());
            assert!(client.name().is_client() && client.name().certified() == "a");
        }
    }
    let mut known: Vec<_> = clients.iter().map(|client| client.name().clone()).collect();
    known.sort();
    assert_eq!(names(&node), known);
    assert_eq!(
        node.peers().iter().map(|peer| peer.traffic.connections).sum::<u64>(),
        3,
        "a client must not replace another client's connection"
    );
    let [first, second, third] = clients;
    first.shutdown().await;
    drop(second);
    eventually("the removal of two clients", || names(&node) == [third.name().clone()]).await;
    third.set_identity(&identity).unwrap();
    third.shutdown().await;
    eventually("the removal of the last client", || names(&node).is_empty()).await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_client_that_was_cut_off_comes_back_as_the_same_peer() {
    let ca = ca();
    let (node, client) = (bind(&ca, "a").await, client(&ca.issue("b").unwrap()).await);
    echo(node.mailbox("echo", 10).unwrap());
    client.set_peer(node.name(), vec![node.local_address()]);
    for round in 0..5 {
        assert_eq!(client.call(&at(&node, "echo"), &note(round), DEADLINE).await.unwrap(), note(round));
        node.remove_peer(client.name());
        eventually("the end of the connection", || !is_up(&client, &node)).await;
    }
    eventually("another connection", || is_up(&node, &client)).await;
    assert_eq!(names(&node), [client.name().clone()]);
}

#[tokio::test]
async fn a_client_cannot_be_dialled() {
    let ca = ca();
    let (node, client) = (bind(&ca, "a").await, client(&ca.issue("b").unwrap()).await);
    let error = node.probe(client.local_address(), std::time::Duration::from_millis(300)).await.unwrap_err();
    assert!(matches!(error, ConnectError::Timeout { .. } | ConnectError::Handshake { .. }), "{error}");
}
