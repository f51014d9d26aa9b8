//! A line that is redrawn in place, for a progress bar. It is drawn on standard error, but only if that is a terminal.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

const REDRAW_AFTER: Duration = Duration::from_millis(200);

/// A longer line would wrap in a terminal of the usual width, and could then not be overwritten.
const MAX_CHARS: usize = 79;

pub(crate) struct StatusLine {
    is_shown: bool,
    printed: Instant,
    /// When the line was drawn, and its length. `None` if the line is not on the screen.
    drawn: Option<(Instant, usize)>,
}

impl StatusLine {
    pub(crate) fn new() -> Self {
        Self { is_shown: std::io::stderr().is_terminal(), printed: Instant::now(), drawn: None }
    }

    pub(crate) fn is_due(&self) -> bool {
        self.is_shown && self.drawn.is_none_or(|(at, _)| at.elapsed() >= REDRAW_AFTER)
    }

    /// Returns `true` once per `interval` if there is no terminal. The caller then prints a plain line.
    pub(crate) fn takes_plain_line(&mut self, interval: Duration) -> bool {
        let is_due = !self.is_shown && self.printed.elapsed() >= interval;
        is_due.then(|| self.printed = Instant::now()).is_some()
    }

    pub(crate) fn draw(&mut self, text: &str) {
        let width = self.drawn.map_or(0, |(_, width)| width).max(text.len()).min(MAX_CHARS);
        // A closed terminal must not stop the work.
        let _ = write!(std::io::stderr(), "\r{text:width$.width$}");
        self.drawn = Some((Instant::now(), width));
    }

    /// Removes the line, so that other text can be printed.
    pub(crate) fn clear(&mut self) {
        if let Some((_, width)) = self.drawn.take() {
            let _ = write!(std::io::stderr(), "\r{:width$}\r", "");
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Returns a bar with `width` characters between its brackets.
pub(crate) fn bar(done: u64, total: u64, width: usize) -> String {
    let filled = "#".repeat((done.min(total) * width as u64 / total.max(1)) as usize);
    format!("[{filled:.<width$}]")
}
