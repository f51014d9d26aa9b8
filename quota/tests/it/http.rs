//! Runs the example `http_limit`.

#[allow(dead_code)]
#[path = "../../examples/http_limit.rs"]
mod example;

use std::time::{Duration, Instant};

use quota::Rate;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[tokio::test]
async fn the_service_counts_down_and_then_sends_retry_after() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, start) = (listener.local_addr().unwrap(), Instant::now());
    let server = tokio::spawn(example::serve(listener, Rate::new(Duration::from_secs(3_600), 2).unwrap()));
    let get = async |status: &str, header: &str| {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(response.split(' ').nth(1), Some(status), "{response}");
        response.lines().find_map(|line| line.strip_prefix(header)).unwrap().parse::<u64>().unwrap()
    };
    assert_eq!(get("200", "ratelimit-remaining: ").await, 1);
    assert_eq!(get("200", "ratelimit-remaining: ").await, 0);
    let seconds = get("429", "retry-after: ").await;
    assert!((3_600 - start.elapsed().as_secs()..=3_600).contains(&seconds), "{seconds}");
    server.abort();
}
