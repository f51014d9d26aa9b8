//! Exponential backoff for retry loops. It only computes durations: the caller sleeps, and adds jitter.

use std::time::Duration;

/// A sequence of durations in which each is twice the previous one, up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a sequence that begins with `first`. To restart a sequence, replace it with a new `Backoff`. This
    /// function is `const`, so you can keep the initial value in a constant.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { next: first, max }
    }

    /// Returns the next duration of the sequence.
    pub fn step(&mut self) -> Duration {
        let doubled = self.next.saturating_mul(2).min(self.max);
        std::mem::replace(&mut self.next, doubled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.step().as_secs()), [1, 2, 4, 5, 5]);
    }
}
