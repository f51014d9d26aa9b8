//! Counts the termination signals, such as Ctrl-C, that this process receives. The nodes run in their own process
//! groups, so the terminal does not send these signals to the nodes.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of times that Ctrl-C was received. Signals are sent to the whole process, so this is global.
static INTERRUPTS: AtomicUsize = AtomicUsize::new(0);

/// The number of SIGTERM and SIGHUP signals that were received.
static OTHERS: AtomicUsize = AtomicUsize::new(0);

/// Installs handlers that count SIGINT, SIGTERM and SIGHUP, so that these signals no longer end the process. If the
/// process already ignores SIGHUP, as under `nohup`, it continues to do so.
#[cfg(unix)]
pub fn install() -> std::io::Result<()> {
    use signal_hook::consts::{SIGHUP, SIGINT};
    listen(move |mut signals| {
        for signal in signals.forever() {
            match signal {
                SIGINT => interrupt(),
                // Do not count a SIGHUP after an earlier SIGHUP or SIGTERM. When a terminal is closed, both the shell
                // and the kernel send SIGHUP. If both were counted, the second would make the console kill the nodes
                // instead of stopping them gracefully.
                SIGHUP if OTHERS.load(Ordering::SeqCst) > 0 => {}
                _ => drop(OTHERS.fetch_add(1, Ordering::SeqCst)),
            }
        }
    })
}

/// Installs a handler that runs `clean` on the first SIGINT, SIGTERM or SIGHUP. The handler then ends the process with
/// the signal's default action.
#[cfg(unix)]
pub fn before_end(clean: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    listen(move |mut signals| {
        if let Some(signal) = signals.forever().next() {
            clean();
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
    })
}

/// Does nothing on systems other than Unix, so the process ends without running `clean`.
#[cfg(not(unix))]
pub fn before_end(_clean: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    Ok(())
}

/// Subscribes to SIGINT and SIGTERM, and to SIGHUP unless it is ignored. Runs `handle` on a new thread.
#[cfg(unix)]
fn listen(handle: impl FnOnce(signal_hook::iterator::Signals) + Send + 'static) -> std::io::Result<()> {
    use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
    let signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM])?;
    if !ignores_hangups() {
        signals.add_signal(SIGHUP)?;
    }
    std::thread::Builder::new().name("signals".into()).spawn(move || handle(signals)).map(drop)
}

/// Whether this process ignores SIGHUP. The standard library has no API for this. So this function starts a child,
/// which inherits the setting, and checks whether the child survives a SIGHUP.
#[cfg(unix)]
fn ignores_hangups() -> bool {
    let child = std::process::Command::new("sh").args(["-c", "kill -HUP $$"]).status();
    child.is_ok_and(|status| status.success())
}

/// Does nothing on systems other than Unix. There, Ctrl-C ends the process, and its children end when the console
/// window is closed.
#[cfg(not(unix))]
pub fn install() -> std::io::Result<()> {
    Ok(())
}

/// Counts one Ctrl-C. The line editor needs this, because it receives Ctrl-C as a key press, not as a signal.
pub fn interrupt() {
    INTERRUPTS.fetch_add(1, Ordering::SeqCst);
}

/// If the process has received Ctrl-C but no other signal, resets the Ctrl-C count and returns `true`. This lets Ctrl-C
/// end the current command without ending the console.
pub fn reset_interrupt() -> bool {
    OTHERS.load(Ordering::SeqCst) == 0 && INTERRUPTS.swap(0, Ordering::SeqCst) > 0
}

/// Returns the number of signals so far.
pub fn received() -> usize {
    INTERRUPTS.load(Ordering::SeqCst) + OTHERS.load(Ordering::SeqCst)
}

/// Whether the user has asked this process to end.
pub fn interrupted() -> bool {
    received() > 0
}

/// Returns an error if the user has asked this process to end.
pub fn check() -> anyhow::Result<()> {
    anyhow::ensure!(!interrupted(), "interrupted");
    Ok(())
}
