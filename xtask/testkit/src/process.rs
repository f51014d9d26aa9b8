//! Starts child processes, collects their output, and ends them with the test.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;

use crate::wait::until;

/// The lines of a pipe, each with its newline.
type Lines = Box<dyn Iterator<Item = String> + Send>;

/// A process that is killed when it is dropped.
pub struct Process {
    child: Child,
    /// The unread lines of stdout, and the text that [`Self::output`] has read.
    stdout: Mutex<(Receiver<String>, String)>,
    stderr: Arc<Mutex<String>>,
    readers: Vec<JoinHandle<()>>,
}

impl Process {
    /// Starts a process. Collects its stdout and its stderr, if `command` pipes them.
    pub fn spawn(command: &mut Command) -> Self {
        Self::spawn_filtered(command, &|lines| lines)
    }

    /// Like [`Self::spawn`], but passes stdout through `filter`. When the filter's iterator ends, the pipe is closed.
    pub fn spawn_filtered(command: &mut Command, filter: &dyn Fn(Lines) -> Lines) -> Self {
        #[cfg(unix)]
        restore_signals_for_children();
        let mut child = command.spawn().unwrap();
        let ((sender, unread), stderr, mut readers) = (channel(), Arc::<Mutex<String>>::default(), Vec::new());
        if let Some(lines) = child.stdout.take().map(lines).map(filter) {
            readers.push(thread::spawn(move || lines.for_each(|line| drop(sender.send(line)))));
        }
        if let Some(lines) = child.stderr.take().map(lines) {
            let stderr = stderr.clone();
            readers.push(thread::spawn(move || lines.for_each(|line| stderr.lock().push_str(&line))));
        }
        Self { child, stdout: Mutex::new((unread, String::new())), stderr, readers }
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Writes a line to stdin.
    pub fn write_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Closes stdin.
    pub fn close_input(&mut self) {
        self.child.stdin = None;
    }

    /// Takes the next line of stdout.
    #[track_caller]
    pub fn next_line(&self, timeout: Duration) -> String {
        match self.stdout.lock().0.recv_timeout(timeout) {
            Ok(line) => line.trim_end_matches('\n').to_owned(),
            Err(error) => panic!("the process printed no further line: {error}\n{}", self.stderr.lock()),
        }
    }

    /// Takes lines of stdout until one contains `text`, and returns that line.
    pub fn line_with(&self, text: &str, timeout: Duration) -> String {
        std::iter::repeat_with(|| self.next_line(timeout)).find(|line| line.contains(text)).unwrap()
    }

    /// Returns stderr so far, followed by stdout. A line is returned either here or by [`Self::next_line`].
    pub fn output(&self) -> String {
        let (unread, text) = &mut *self.stdout.lock();
        text.extend(unread.try_iter());
        format!("{}{text}", self.stderr.lock())
    }

    /// Waits until both pipes are closed, and returns [`Self::output`].
    pub fn read_to_end(&mut self) -> String {
        self.readers.drain(..).for_each(|reader| reader.join().unwrap());
        self.output()
    }

    /// Waits until [`Self::output`] contains `text`. Returns the word that follows the text.
    pub fn wait_for(&self, text: &str, timeout: Duration) -> String {
        until(timeout, text, || {
            let output = self.output();
            output.split_once(text).map(|(_, rest)| rest.split_whitespace().take(1).collect()).ok_or(output)
        })
    }

    /// Returns the resident memory of the process.
    pub fn resident_bytes(&self) -> u64 {
        let printed = Command::new("ps").args(["-o", "rss=", "-p", &self.id().to_string()]).output().unwrap();
        String::from_utf8_lossy(&printed.stdout).trim().parse::<u64>().unwrap() << 10
    }

    /// Sends a signal by its name, such as `TERM`.
    pub fn signal(&self, name: &str) {
        assert!(Command::new("kill").args(["-s", name, &self.id().to_string()]).status().unwrap().success());
    }

    /// Returns the exit status if the process has ended.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Waits until the process ends.
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        until(timeout, "the process ends", || self.status().ok_or_else(|| self.stderr.lock().clone()))
    }

    /// Kills the process, unless it has ended already.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

fn lines(pipe: impl Read + Send + 'static) -> Lines {
    let mut pipe = BufReader::new(pipe);
    Box::new(std::iter::from_fn(move || {
        let mut line = Vec::new();
        (pipe.read_until(b'\n', &mut line).ok()? > 0).then(|| String::from_utf8_lossy(&line).into_owned())
    }))
}

/// Gives children the default actions for SIGHUP and SIGINT, even under `nohup` or a shell's `&`. A child inherits
/// ignored signals, but no handlers. So if this process ignores a signal, it installs a handler without effect instead.
#[cfg(unix)]
fn restore_signals_for_children() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        for signal in [signal_hook::consts::SIGHUP, signal_hook::consts::SIGINT] {
            let is_ignored = Command::new("sh").args(["-c", &format!("kill -{signal} $$")]).status().unwrap().success();
            if is_ignored {
                signal_hook::flag::register(signal, Arc::default()).unwrap();
            }
        }
    });
}
