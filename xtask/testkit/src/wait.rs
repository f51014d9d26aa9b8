//! Waits with a timeout. The async functions use tokio's clock, so they also work in virtual time.

use std::time::{Duration, Instant};

/// The result of checking a condition: a `bool`, an `Option`, or a `Result` whose error describes the current state.
pub trait Check {
    /// The value that the wait returns.
    type Found;
    /// Returns an error if the wait must continue.
    fn found(self) -> Result<Self::Found, String>;
}

impl Check for bool {
    type Found = ();
    fn found(self) -> Result<(), String> {
        self.then_some(()).found()
    }
}

impl<T> Check for Option<T> {
    type Found = T;
    fn found(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T> Check for Result<T, String> {
    type Found = T;
    fn found(self) -> Self {
        self
    }
}

/// Blocks the thread until `check` succeeds. Panics after `timeout`.
pub fn until<C: Check>(timeout: Duration, what: &str, mut check: impl FnMut() -> C) -> C::Found {
    let began = Instant::now();
    loop {
        match check().found() {
            Ok(found) => return found,
            Err(state) => assert!(began.elapsed() < timeout, "{what}: not within {timeout:?}\n{state}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The timing of the async waits in a test suite.
#[cfg(feature = "tokio")]
#[derive(Clone, Copy)]
pub struct Wait {
    /// The time after which a wait panics.
    pub timeout: Duration,
    /// The time between two checks.
    pub interval: Duration,
}

#[cfg(feature = "tokio")]
impl Wait {
    /// Waits until an async check succeeds.
    pub async fn until<C: Check>(self, what: &str, mut check: impl AsyncFnMut() -> C) -> C::Found {
        let began = tokio::time::Instant::now();
        loop {
            let pause = match check().await.found() {
                Ok(found) => return found,
                Err(state) => self.pause(began, what, &state),
            };
            pause.await;
        }
    }

    fn pause(self, began: tokio::time::Instant, what: &str, state: &str) -> tokio::time::Sleep {
        assert!(began.elapsed() < self.timeout, "{what}: not within {:?}\n{state}", self.timeout);
        tokio::time::sleep(self.interval)
    }
}

/// Defines `WAIT`, `eventually` and `within` with the timeout of a test suite.
#[macro_export]
macro_rules! waits {
    ($timeout:expr, interval_ms = $interval:expr) => {
        /// The timing of `eventually` and `within`.
        pub const WAIT: $crate::wait::Wait =
            $crate::wait::Wait { timeout: $timeout, interval: std::time::Duration::from_millis($interval) };

        /// Waits until `check` succeeds. Panics after the timeout.
        pub async fn eventually<C: $crate::wait::Check>(what: &str, mut check: impl FnMut() -> C) -> C::Found {
            WAIT.until(what, || std::future::ready(check())).await
        }

        /// Waits for a future. Panics after the timeout.
        pub async fn within<T>(what: &str, future: impl IntoFuture<Output = T>) -> T {
            let result = tokio::time::timeout(WAIT.timeout, future).await;
            result.unwrap_or_else(|_| panic!("{what}: not within {:?}", WAIT.timeout))
        }
    };
}
