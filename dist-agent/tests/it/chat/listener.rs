//! A listener on a raw socket. It checks each event, counts the bytes, and reconnects as a browser does.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::{TIMEOUT, path, text};

/// The pause before a listener tries the next node.
const RETRY: Duration = Duration::from_millis(100);
const BUFFER_BYTES: usize = 1_024;

/// The observations of all listeners together.
#[derive(Default)]
pub struct Observed {
    /// The number of listeners whose first stream has begun.
    pub connected: AtomicUsize,
    /// The number of streams that have begun after an earlier stream of the same listener broke.
    pub reconnected: AtomicUsize,
    pub received: AtomicUsize,
    pub max_line_bytes: AtomicUsize,
    /// For each room and line, the last time that a listener received the line.
    pub arrivals: Vec<Vec<Mutex<Option<Instant>>>>,
}

impl Observed {
    pub fn new(rooms: usize, lines: usize) -> Self {
        let arrivals = (0..rooms).map(|_| (0..lines).map(|_| Mutex::default()).collect()).collect();
        Self { arrivals, ..Self::default() }
    }
}

/// Listens to a room forever. Whenever the connection breaks, connects to the next of `nodes`. Panics at the first
/// wrong event.
pub async fn listen(nodes: Vec<SocketAddr>, room: usize, observed: Arc<Observed>) {
    let mut listener = Listener { room, observed, lines: 0, last_id: None, last_event: Instant::now() };
    for node in nodes.iter().cycle() {
        let Err(error) = listener.stream(*node).await;
        // Give up before the test does, so that the failure names the cause.
        assert!(listener.last_event.elapsed() < TIMEOUT / 2, "cannot listen on {node}: {error}");
        tokio::time::sleep(RETRY).await;
    }
}

struct Listener {
    room: usize,
    observed: Arc<Observed>,
    /// The number of lines received so far.
    lines: usize,
    last_id: Option<String>,
    last_event: Instant,
}

impl Listener {
    /// Reads one stream until it breaks.
    async fn stream(&mut self, node: SocketAddr) -> io::Result<std::convert::Infallible> {
        let mut socket = BufReader::with_capacity(BUFFER_BYTES, TcpStream::connect(node).await?);
        let id = self.last_id.as_ref().map_or(String::new(), |id| format!("Last-Event-ID: {id}\r\n"));
        let request = format!("GET {}/listen HTTP/1.1\r\nHost: {node}\r\n{id}\r\n", path(self.room));
        socket.write_all(request.as_bytes()).await?;
        let status = line(&mut socket).await?;
        match &status[9..12] {
            "200" => while line(&mut socket).await? != "\r\n" {},
            "429" | "503" | "504" => return Err(io::Error::other(status)),
            _ => panic!("{node} answered {status}"),
        }
        let (mut events, mut framing_bytes) = (String::new(), 0);
        loop {
            let head = line(&mut socket).await?;
            let length = usize::from_str_radix(head.trim_end(), 16).unwrap();
            if length == 0 {
                return Err(io::Error::other("the node has ended the stream"));
            }
            let mut chunk = vec![0; length + "\r\n".len()];
            socket.read_exact(&mut chunk).await?;
            events.push_str(std::str::from_utf8(&chunk[..length]).unwrap());
            // Count the bytes of HTTP's chunk framing, too. They are added to the size of the next complete event.
            framing_bytes += head.len() + "\r\n".len();
            while let Some(end) = events.find("\n\n").map(|at| at + "\n\n".len()) {
                self.check(&events[..end], end + std::mem::take(&mut framing_bytes));
                events.drain(..end);
            }
        }
    }

    fn check(&mut self, event: &str, socket_bytes: usize) {
        let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name)).map(str::trim_start);
        let observed = &self.observed;
        self.last_event = Instant::now();
        match (field("event:"), field("data:")) {
            (None, None) => return,
            (Some("ready"), _) => {
                let streams = if self.last_id.is_some() { &observed.reconnected } else { &observed.connected };
                streams.fetch_add(1, Relaxed);
            }
            (None, Some(data)) => {
                let number = self.lines;
                assert_eq!(data, format!(r#"{{"number":{number},"from":"ann","text":"{}"}}"#, text(number)));
                *observed.arrivals[self.room][self.lines].lock() = Some(self.last_event);
                observed.max_line_bytes.fetch_max(socket_bytes, Relaxed);
                observed.received.fetch_add(1, Relaxed);
                self.lines += 1;
            }
            (Some(_), _) => panic!("after {} lines and the id {:?} came {event:?}", self.lines, self.last_id),
        }
        self.last_id = Some(field("id:").expect("each event has an id").to_owned());
    }
}

/// Reads a line, including its end.
async fn line(socket: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut line = String::new();
    socket.read_line(&mut line).await?;
    if line.ends_with('\n') { Ok(line) } else { Err(ErrorKind::UnexpectedEof.into()) }
}
