//! Generates idempotency keys as the client libraries do. A key has the form `NAME:SERIAL`, and is *open* until it is
//! dropped. A name is added only if each existing name would push an open serial out of the nodes' window.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of serials that an agent remembers for each name.
const WINDOW: u64 = u64::BITS as u64;
/// How long the nodes must remember a key: five minutes after the default deadline of ten seconds.
const KEEP_MS: u64 = 310_000;

/// The keys of one client. Clones share the names. Use only one client for a cluster, because all have the same names.
#[derive(Clone, Default)]
pub struct NumberedKeys(Arc<Mutex<Names>>);

#[derive(Default)]
struct Names {
    windows: Vec<Window>,
    /// The name of the latest key, which is tried first.
    latest: usize,
}

#[derive(Default)]
struct Window {
    highest: u64,
    /// The [`bit`] of each open serial.
    open: u64,
}

pub struct NumberedKey<'a> {
    keys: &'a NumberedKeys,
    name: usize,
    serial: u64,
    /// The distance to the oldest serial that was open when this key was taken.
    distance: u64,
}

impl NumberedKeys {
    pub fn take(&self) -> NumberedKey<'_> {
        let mut names = self.0.lock();
        let Names { windows, latest } = &mut *names;
        if !windows.get(*latest).is_some_and(Window::has_room) {
            *latest = windows.iter().position(Window::has_room).unwrap_or(windows.len());
        }
        if *latest == windows.len() {
            windows.push(Window::default());
        }
        let window = &mut windows[*latest];
        window.highest += 1;
        window.open |= bit(window.highest);
        // After the rotation, the lowest bit is that of the oldest serial in the window.
        let oldest = window.open.rotate_right(((window.highest + 1) % WINDOW) as u32).trailing_zeros();
        NumberedKey { keys: self, name: *latest, serial: window.highest, distance: WINDOW - 1 - u64::from(oldest) }
    }
}

impl Window {
    fn has_room(&self) -> bool {
        self.open & bit(self.highest + 1) == 0
    }
}

fn bit(serial: u64) -> u64 {
    1 << (serial % WINDOW)
}

impl NumberedKey<'_> {
    /// Returns the HTTP headers for a single command.
    pub fn headers(&self) -> String {
        format!("idempotency-key: {self}\r\nidempotency-keep-ms: {KEEP_MS}\r\n")
    }
}

impl fmt::Display for NumberedKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The libraries' names are 16 random hex digits. Leading zeros would compress better than those.
        let name = (self.name as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        write!(f, "_auto7_{name:016x}:{}{:02}", self.serial, self.distance)
    }
}

impl Drop for NumberedKey<'_> {
    fn drop(&mut self) {
        self.keys.0.lock().windows[self.name].open &= !bit(self.serial);
    }
}

/// Returns an element of a batch. `command` is JSON.
pub fn batch_item(module: &str, agent: &str, command: &str, key: Option<&NumberedKey<'_>>) -> String {
    let fields =
        key.map_or_else(String::new, |key| format!(r#","idempotency_key":"{key}","idempotency_keep_ms":{KEEP_MS}"#));
    format!(r#"{{"module":"{module}","key":"{agent}","command":{command}{fields}}}"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_serial_stays_among_the_highest_of_its_name() {
        let keys = NumberedKeys::default();
        let next = || {
            let key = keys.take();
            (key.name, key.serial)
        };
        let slow = keys.take();
        (2..=WINDOW).for_each(|serial| assert_eq!(next(), (0, serial)));
        let also_slow = keys.take();
        drop(slow);
        (2..=WINDOW).for_each(|serial| assert_eq!(next(), (1, serial)));
        assert_eq!(next(), (0, WINDOW + 1));
        let keys = [also_slow, keys.take(), keys.take()].map(|key| key.to_string());
        assert_eq!(keys.each_ref().map(|key| key.split_once(':').unwrap().1), ["100", "6600", "6701"]);
    }
}
