//! Collects the warnings and metrics of this process, for the tests that check them. The collectors are global, so all
//! tests share them.

use std::fmt::{Debug, Write};
use std::sync::{Once, OnceLock};

use parking_lot::Mutex;
use testkit::recorder::Recorded;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};

/// The collected warnings, each formatted as one line with all its fields.
static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Starts to collect warnings.
pub fn collect_warnings() {
    static BEGINNING: Once = Once::new();
    BEGINNING.call_once(|| {
        tracing::subscriber::set_global_default(Listener).unwrap();
    });
}

/// Returns the global metrics recorder. The first call installs it.
pub fn recorded() -> &'static Recorded {
    static RECORDED: OnceLock<&'static Recorded> = OnceLock::new();
    RECORDED.get_or_init(|| {
        let recorded: &'static Recorded = Box::leak(Box::default());
        metrics::set_global_recorder(recorded).unwrap();
        recorded
    })
}

/// Whether any collected warning contains all the strings in `parts`.
pub fn was_reported(parts: &[&str]) -> bool {
    let heard = WARNINGS.lock();
    heard.iter().any(|heard| parts.iter().all(|part| heard.contains(part)))
}

fn record_warning(what: String) {
    WARNINGS.lock().push(what);
}

struct Listener;

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        write!(self.0, " {}={value:?}", field.name()).unwrap();
    }
}

impl Subscriber for Listener {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN && metadata.is_event()
    }

    fn max_level_hint(&self) -> Option<tracing::level_filters::LevelFilter> {
        Some(tracing::level_filters::LevelFilter::WARN)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line("warning".into());
        event.record(&mut line);
        record_warning(line.0);
    }

    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
