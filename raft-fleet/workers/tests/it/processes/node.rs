//! One process of a test cluster of real processes. The process is a node with workers, and with *callers*:
//! tasks that send messages to the workers. It reads one command per line from its standard input. It exits when that
//! input closes, so it ends with its parent process.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleet_workers::When::OnFailure;
use fleet_workers::monitoring::UndeliveredMessages;
use fleet_workers::{Failure, Group, MovableWorker, Registry, Workers};
use raft_fleet::Fleet;
use raft_fleet::batched_comm::Identity;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::interval;

use super::device::{Device, Here, Job, Running, Seen, Server, Session, ToDevice, session};
use super::event::{Call, Event, Outcome, answer, emit};

/// The environment variable that makes this program a node. Its value is
/// `INDEX LISTEN ADVERTISE CONSISTENT WRITES SEED..`.
pub const NODE: &str = "FLEET_WORKERS_TEST_NODE";
/// How many names are registered or looked up at the same time.
const MAX_CONCURRENT: usize = 256;
/// How many workers a caller sends to, in turn. The number is odd, so that each worker gets `tell` and `ask`
/// alternately.
const WORKERS_PER_CALLER: u64 = 7;
const TIMEOUT: Duration = Duration::from_secs(10);

struct Node {
    here: Here,
    fleet: Fleet,
    workers: Workers,
    devices: Registry<Device>,
    sessions: Registry<Session>,
    callers: JoinSet<()>,
    /// A flag that makes the callers stop.
    must_stop: Arc<AtomicBool>,
}

/// Runs commands until the input ends.
pub fn run(order: &str) -> ! {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(serve(order)).unwrap();
    std::process::exit(0)
}

async fn serve(order: &str) -> Result<(), Failure> {
    let words: Vec<&str> = order.split(' ').collect();
    let [index, listen, advertised, consistent, writes, seeds @ ..] = &words[..] else { return Err(order.into()) };
    let (here, name) = (Here { node: index.parse()?, writes: writes.parse()? }, format!("n{index}"));
    let seeds = seeds.iter().map(|seed| seed.parse()).collect::<Result<Vec<SocketAddr>, _>>()?;
    let builder = Fleet::builder(&name).listen(listen.parse()?).advertise(advertised.parse()?).data_dir(&name);
    let builder = builder.identity(Identity::load(".", &name)?).bootstrap_expect(u32::try_from(seeds.len())?);
    let fleet = builder.seeds(seeds).start().await?;
    fleet.ready().await?;
    let workers = Workers::builder().fleet(&fleet).kind::<Server>().resource(here).start().await?;
    tokio::spawn(report_undelivered(workers.undelivered()));
    let devices = workers.registry(&fleet, "devices");
    let devices = if consistent.parse()? { devices.await? } else { devices.available().await? };
    let sessions = workers.registry(&fleet, "sessions").available().await?;
    let mut node = Node { here, fleet, workers, devices, sessions, callers: JoinSet::new(), must_stop: Arc::default() };
    answer("");
    let mut commands = commands();
    while let Some(line) = commands.recv().await {
        answer(&node.execute(&line).await.map_err(|error| format!("{line}: {error}"))?);
    }
    Ok(())
}

/// The lines of the standard input.
fn commands() -> mpsc::UnboundedReceiver<String> {
    let (sender, commands) = mpsc::unbounded_channel();
    std::thread::spawn(move || std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    commands
}

async fn report_undelivered(mut messages: UndeliveredMessages) {
    loop {
        if let Some(ToDevice::Count(caller, number)) = messages.recv().await.take() {
            emit(Event::Lost { call: Call { caller, number } });
        }
    }
}

impl Node {
    async fn execute(&mut self, line: &str) -> Result<String, Failure> {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["register", from, to] => {
                let devices = self.devices.clone();
                let registered = each(from.parse()?..to.parse()?, 1, move |name| {
                    let devices = devices.clone();
                    async move { devices.get_or_register(&format!("d-{name}"), &name).await.map(drop) }
                });
                registered.await.into_iter().collect::<Result<Vec<()>, _>>()?;
            }
            ["attach", from, to] => {
                let (sessions, node) = (self.sessions.clone(), self.here.node);
                let attached = each(from.parse()?..to.parse()?, 1, move |name| {
                    let sessions = sessions.clone();
                    async move {
                        let inbox = sessions.attach(&format!("d-{name}")).replacing().await?;
                        let since =
                            SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
                        tokio::spawn(session(inbox, name, node, since));
                        Ok::<_, Failure>(())
                    }
                });
                attached.await.into_iter().collect::<Result<Vec<()>, _>>()?;
            }
            ["running"] => {
                let running: Vec<_> = Running::all().iter().map(|(name, token)| format!("{name}:{token}")).collect();
                return Ok(running.join(" "));
            }
            ["describe", "devices", from, to, step] => {
                return describe(&self.devices, from.parse()?..to.parse()?, step.parse()?).await;
            }
            ["describe", "sessions", from, to, step] => {
                return describe(&self.sessions, from.parse()?..to.parse()?, step.parse()?).await;
            }
            ["call", callers, every_ms, names] => {
                self.must_stop = Arc::default();
                let (every, names) = (Duration::from_millis(every_ms.parse()?), names.parse()?);
                for at in 0..callers.parse()? {
                    let caller = u64::from(std::process::id()) * 1_000 + at;
                    self.callers.spawn(call(self.devices.clone(), caller, every, names, self.must_stop.clone()));
                }
            }
            ["stop"] => {
                self.must_stop.store(true, Ordering::Relaxed);
                while let Some(ended) = self.callers.join_next().await {
                    ended?;
                }
            }
            ["make_group", members] => {
                let restart = OnFailure.back_off(Duration::from_millis(1)..Duration::from_millis(10));
                self.workers
                    .make_group::<Server>("servers")
                    .run((), members.parse::<usize>()?)
                    .restart(restart)
                    .await?;
            }
            ["listen"] => {
                let listener = TcpListener::bind("127.0.0.1:0").await?;
                let address = listener.local_addr()?;
                tokio::spawn(accept(listener, self.workers.group("servers")));
                return Ok(address.to_string());
            }
            ["panic", every_ms] => {
                let (servers, mut due) =
                    (self.workers.group::<Server>("servers"), interval(Duration::from_millis(every_ms.parse()?)));
                tokio::spawn(async move {
                    loop {
                        due.tick().await;
                        let _ = servers.tell_one(Job::Panic).await;
                    }
                });
            }
            ["wait_safe"] => tokio::time::timeout(6 * TIMEOUT, self.fleet.wait_safe()).await?,
            ["leave"] => {
                self.workers.shutdown().await;
                self.fleet.shutdown().await;
            }
            _ => return Err("unknown command".into()),
        }
        Ok(String::new())
    }
}

/// Runs `work` for every `step`-th name, with up to `MAX_CONCURRENT` tasks at the same time. The results are in the
/// order of the names.
async fn each<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    names: std::ops::Range<u32>,
    step: usize,
    work: impl Fn(u32) -> F,
) -> Vec<T> {
    let (mut working, mut done) = (JoinSet::new(), Vec::new());
    for name in names.step_by(step) {
        if working.len() >= MAX_CONCURRENT {
            done.extend(working.join_next().await);
        }
        let work = work(name);
        working.spawn(async move { (name, work.await) });
    }
    while let Some(one) = working.join_next().await {
        done.push(one);
    }
    let mut done: Vec<_> = done.into_iter().map(Result::unwrap).collect();
    done.sort_by_key(|(name, _)| *name);
    done.into_iter().map(|(_, one)| one).collect()
}

/// Asks the worker of every `step`-th name. Returns `NODE:TOKEN:TOTAL` for each worker that answers, and `-` for each
/// other name.
async fn describe<W: MovableWorker<Message = ToDevice, Reply = Seen>>(
    registry: &Registry<W>,
    names: std::ops::Range<u32>,
    step: usize,
) -> Result<String, Failure> {
    let registry = registry.clone();
    let seen = each(names, step, move |name| {
        let registry = registry.clone();
        async move {
            let found = registry.whereis(&format!("d-{name}")).await.ok().flatten();
            let seen = match found {
                Some(worker) => worker.ask(ToDevice::Describe).timeout(TIMEOUT).await.ok(),
                None => None,
            };
            seen.map_or("-".to_owned(), |Seen { node, token, total }| format!("{node}:{token}:{total}"))
        }
    });
    Ok(seen.await.join(" "))
}

/// Sends to a few workers in turn, alternating between `tell` and `ask`, and waits for each outcome.
async fn call(devices: Registry<Device>, caller: u64, every: Duration, names: u64, must_stop: Arc<AtomicBool>) {
    let (mut references, mut due) = (HashMap::new(), interval(every));
    for number in 1.. {
        due.tick().await;
        if must_stop.load(Ordering::Relaxed) {
            return;
        }
        let name = (caller * 31 + number % WORKERS_PER_CALLER * 7) % names;
        let device = match references.entry(name) {
            Entry::Occupied(known) => known.into_mut(),
            // The lookup may fail while the worker's node is down.
            Entry::Vacant(new) => match devices.whereis(&format!("d-{name}")).await {
                Ok(Some(device)) => new.insert(device),
                _ => continue,
            },
        };
        let message = ToDevice::Count(caller, number);
        let outcome = if number % 2 == 0 {
            device.tell(message).timeout(TIMEOUT).await.map_or(Outcome::NotHappened, |()| Outcome::Delivered)
        } else {
            match device.ask(message).timeout(TIMEOUT).await {
                Ok(_) => Outcome::Answered,
                Err(error) if error.is_not_happened() => Outcome::NotHappened,
                Err(_) => Outcome::Unknown,
            }
        };
        emit(Event::Returns { name: name as u32, call: Call { caller, number }, outcome });
    }
}

/// Runs a TCP server that passes each line `CALLER NUMBER` to a member of `servers`, and sends back the outcome.
async fn accept(listener: TcpListener, servers: Group<Server>) {
    while let Ok((stream, _)) = listener.accept().await {
        let servers = servers.clone();
        tokio::spawn(async move { answer_requests(stream, servers).await.map_err(|error| error.to_string()) });
    }
}

async fn answer_requests(stream: TcpStream, servers: Group<Server>) -> Result<(), Failure> {
    let (read, mut write) = stream.into_split();
    let mut requests = BufReader::new(read).lines();
    while let Some(request) = requests.next_line().await? {
        let (caller, number) = request.split_once(' ').ok_or("two numbers are expected")?;
        let outcome = match servers.ask_one(Job::Count(caller.parse()?, number.parse()?)).timeout(TIMEOUT).await {
            Ok(()) => Outcome::Answered,
            Err(error) if error.is_not_happened() => Outcome::NotHappened,
            Err(_) => Outcome::Unknown,
        };
        write.write_all(format!("{outcome:?}\n").as_bytes()).await?;
    }
    Ok(())
}
