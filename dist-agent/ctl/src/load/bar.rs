//! The progress bar of `ctl load`. It is drawn on standard error. Without a terminal, it is a line now and then.

use std::time::{Duration, Instant};

use crate::status_line::{StatusLine, bar};

/// The width of the bar in characters. With the figures, the line fits into 80 columns.
const WIDTH: usize = 20;

/// The time between two lines in a file or pipe.
const PRINT_AFTER: Duration = Duration::from_secs(10);

pub(super) struct Bar {
    line: StatusLine,
    /// The number of lines that were finished when this run began.
    earlier: u64,
    total: u64,
    began: Instant,
}

impl Bar {
    pub(super) fn new(earlier: u64, total: u64) -> Self {
        Self { line: StatusLine::new(), earlier, total, began: Instant::now() }
    }

    pub(super) fn draw(&mut self, finished: u64) {
        if self.line.is_due() {
            self.line.draw(&self.text(finished, self.began.elapsed()));
        } else if self.line.takes_plain_line(PRINT_AFTER) {
            eprintln!("{}", self.text(finished, self.began.elapsed()));
        }
    }

    /// Removes the bar, so that other text can be printed.
    pub(super) fn clear(&mut self) {
        self.line.clear();
    }

    fn text(&self, finished: u64, elapsed: Duration) -> String {
        let (total, bar) = (self.total, bar(finished, self.total, WIDTH));
        let rate = ((finished - self.earlier) as f64 / elapsed.as_secs_f64()) as u64;
        let left = total.saturating_sub(finished).checked_div(rate);
        let left = left.map(|seconds| format!(", {}:{:02} left", seconds / 60, seconds % 60)).unwrap_or_default();
        format!("{bar} {finished} of {total} lines, {rate}/s{left}")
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
