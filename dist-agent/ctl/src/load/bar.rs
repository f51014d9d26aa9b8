//! The progress bar of `ctl load`. It is drawn on standard error, but only if standard error is a terminal.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// The width of the bar in characters. With the figures, the line fits into 80 columns.
const WIDTH: u64 = 20;

const REDRAW_AFTER: Duration = Duration::from_millis(200);

pub(super) struct Bar {
    is_shown: bool,
    /// The number of lines that were finished when this run began.
    earlier: u64,
    total: u64,
    began: Instant,
    /// When the bar was drawn, and the length of its text. `None` if the bar is not on the screen.
    drawn: Option<(Instant, usize)>,
}

impl Bar {
    pub(super) fn new(earlier: u64, total: u64) -> Self {
        Self { is_shown: std::io::stderr().is_terminal(), earlier, total, began: Instant::now(), drawn: None }
    }

    pub(super) fn draw(&mut self, finished: u64) {
        if self.is_shown && self.drawn.is_none_or(|(at, _)| at.elapsed() >= REDRAW_AFTER) {
            let text = self.text(finished, self.began.elapsed());
            let width = self.drawn.map_or(0, |(_, width)| width).max(text.len());
            // A closed terminal must not stop the load.
            let _ = write!(std::io::stderr(), "\r{text:width$}");
            self.drawn = Some((Instant::now(), width));
        }
    }

    /// Removes the bar, so that other text can be printed.
    pub(super) fn clear(&mut self) {
        if let Some((_, width)) = self.drawn.take() {
            let _ = write!(std::io::stderr(), "\r{:width$}\r", "");
        }
    }

    fn text(&self, finished: u64, elapsed: Duration) -> String {
        let (total, width) = (self.total, WIDTH as usize);
        let filled = "#".repeat((finished * WIDTH / total.max(1)) as usize);
        let rate = ((finished - self.earlier) as f64 / elapsed.as_secs_f64()) as u64;
        let left = total.saturating_sub(finished).checked_div(rate);
        let left = left.map(|seconds| format!(", {}:{:02} left", seconds / 60, seconds % 60)).unwrap_or_default();
        format!("[{filled:.<width$}] {finished} of {total} lines, {rate}/s{left}")
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_counts_only_the_lines_of_this_run() {
        let (bar, elapsed) = (Bar::new(400, 1_000), Duration::from_secs(20));
        assert_eq!(bar.text(500, elapsed), "[##########..........] 500 of 1000 lines, 5/s, 1:40 left");
        assert_eq!(bar.text(400, elapsed), "[########............] 400 of 1000 lines, 0/s");
    }
}
