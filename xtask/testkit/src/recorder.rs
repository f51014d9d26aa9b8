//! Records metrics for the tests.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;

/// A recorder that keeps the values of all metrics.
#[derive(Default)]
pub struct Recorded {
    numbers: Mutex<HashMap<Key, Arc<AtomicU64>>>,
    samples: Mutex<HashMap<Key, Arc<Samples>>>,
}

#[derive(Default)]
struct Samples(Mutex<Vec<f64>>);

impl HistogramFn for Samples {
    fn record(&self, value: f64) {
        self.0.lock().push(value);
    }
}

impl Recorder for Recorded {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.numbers.lock().entry(key.clone()).or_default().clone())
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.numbers.lock().entry(key.clone()).or_default().clone())
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.samples.lock().entry(key.clone()).or_default().clone())
    }
}

impl Recorded {
    /// Returns a counter's value, a gauge's value as `f64` bits, or a histogram's number of samples. The name and the
    /// labels must match exactly.
    pub fn number(&self, name: &'static str, labels: &[(&'static str, &'static str)]) -> Option<u64> {
        let counted = self.numbers.lock().get(&Key::from_parts(name, labels)).map(|it| it.load(Ordering::SeqCst));
        counted.or_else(|| Some(self.samples(name, labels)?.len() as u64))
    }

    /// Returns the samples of a histogram.
    pub fn samples(&self, name: &'static str, labels: &[(&'static str, &'static str)]) -> Option<Vec<f64>> {
        Some(self.samples.lock().get(&Key::from_parts(name, labels))?.0.lock().clone())
    }
}

/// Returns the string literals in `source` that begin with `prefix`.
pub fn names<'a>(source: &'a str, prefix: &str) -> Vec<&'a str> {
    source.split('"').filter(|text| text.starts_with(prefix)).collect()
}
