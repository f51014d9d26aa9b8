//! Runs the examples.

#[allow(dead_code, reason = "its `main` binds a fixed port")]
#[path = "../../examples/pool.rs"]
mod pool;
#[allow(dead_code, reason = "its `main` binds a fixed port")]
#[path = "../../examples/rooms.rs"]
mod rooms;
#[path = "../../examples/greet.rs"]
mod greet;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fleet_workers::When::OnFailure;
use fleet_workers::{Attached, Failure, Inbox, Worker, WorkerContext, Workers};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::test_worker::ms;

#[test]
fn greet_greets() {
    greet::main().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_answers_each_client() -> Result<(), Failure> {
    let workers = Workers::new();
    let servers = workers.make_group::<pool::Server>("servers").run((), 100).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let accepting = tokio::spawn(pool::accept(listener, servers));
    for number in 0..200 {
        assert_eq!(exchange(address, &format!("hello {number}\n")).await?, format!("HELLO {number}\n"));
    }
    accepting.abort();
    Ok(())
}

#[tokio::test]
async fn clients_in_a_room_get_each_others_lines_until_the_server_ends() -> Result<(), Failure> {
    let workers = Workers::new();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let enter = async |room: &str| -> Result<_, Failure> {
        let mut client = BufReader::new(TcpStream::connect(listener.local_addr()?).await?).lines();
        let session = tokio::spawn(rooms::session(workers.clone(), listener.accept().await?.0));
        client.get_mut().write_all(format!("{room}\n").as_bytes()).await?;
        Ok((client, session))
    };
    let (mut ann, first) = enter("red").await?;
    let (mut bob, second) = enter("red").await?;
    let (mut eve, third) = enter("blue").await?;
    while workers.group::<Attached<String>>("red").members().len() < 2 {
        tokio::task::yield_now().await;
    }
    ann.get_mut().write_all(b"hello\n").await?;
    for client in [&mut ann, &mut bob] {
        assert_eq!(client.next_line().await?.as_deref(), Some("hello"));
    }
    drop(bob);
    second.await??;
    assert_eq!(workers.group::<Attached<String>>("red").members().len(), 1);
    workers.shutdown().await;
    for client in [&mut ann, &mut eve] {
        assert_eq!(client.next_line().await?.as_deref(), Some("the server ends"));
    }
    first.await??;
    Ok(third.await??)
}

async fn exchange(address: std::net::SocketAddr, line: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(line.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

/// A worker behind the server. It counts its requests, and panics on `Request::Die`.
struct Counter(Arc<AtomicUsize>);

#[derive(Clone, Copy)]
enum Request {
    Count,
    Die,
}

impl Worker for Counter {
    const KIND: &'static str = "counter";
    type Args = Arc<AtomicUsize>;
    type Message = Request;
    type Reply = usize;
    type State = ();

    async fn start(count: &Arc<AtomicUsize>, _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Counter(count.clone()))
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            match received.message {
                Request::Count => {
                    tokio::time::sleep(ms(1)).await;
                    received.reply(self.0.fetch_add(1, Ordering::SeqCst));
                }
                // Panic without printing a message.
                Request::Die => std::panic::resume_unwind(Box::new("killed")),
            }
        }
        Ok(())
    }
}

/// A member is killed every 10 ms. Each request is answered, or fails with an error that says whether it may have run.
/// The workers' count of requests must match these outcomes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_is_answered_or_reported_as_unknown_while_members_are_killed() -> Result<(), Failure> {
    let (workers, count) = (Workers::new(), Arc::new(AtomicUsize::new(0)));
    let restart = OnFailure.back_off(ms(1)..ms(10));
    let counters = workers.make_group::<Counter>("counters").run(count.clone(), 100).restart(restart).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let asked = counters.clone();
    let accepting = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let asked = asked.clone();
            tokio::spawn(async move {
                let answer = match asked.ask_one(Request::Count).timeout(Duration::from_secs(10)).await {
                    Ok(_) => "done",
                    Err(error) if error.is_not_happened() => "not done",
                    Err(_) => "unknown",
                };
                let _ = stream.write_all(answer.as_bytes()).await;
            });
        }
    });
    let killed = counters.clone();
    let killer = tokio::spawn(async move {
        loop {
            let _ = killed.tell_one(Request::Die).await;
            tokio::time::sleep(ms(10)).await;
        }
    });
    let clients: Vec<_> = (0..8)
        .map(|_| {
            tokio::spawn(async move {
                let mut answers = Vec::new();
                for _ in 0..50 {
                    answers.push(exchange(address, "").await?);
                }
                Ok::<_, std::io::Error>(answers)
            })
        })
        .collect();
    let mut answers = Vec::new();
    for client in clients {
        answers.extend(client.await??);
    }
    killer.abort();
    accepting.abort();
    let of = |what: &str| answers.iter().filter(|answer| *answer == what).count();
    assert_eq!(of("done") + of("unknown") + of("not done"), 400, "{answers:?}");
    assert!(of("done") > 300, "{answers:?}");
    assert!(count.load(Ordering::SeqCst) >= of("done") && count.load(Ordering::SeqCst) <= of("done") + of("unknown"));
    assert_eq!(counters.members().len(), 100);
    Ok(())
}
