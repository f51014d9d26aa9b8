//! Records the metrics of HTTP requests. Each series is looked up once and then cached, because a lookup allocates
//! strings for the name and the labels, which costs more than the counting itself.

use std::collections::BTreeMap;
use std::time::Duration;

use checked_locks::RwLock;
use metrics::{Counter, Histogram};

/// The series, indexed by method and status, and then by route. All three have few distinct values.
type Series = BTreeMap<(&'static str, u16), BTreeMap<String, (Counter, Histogram)>>;

/// The cache of series. It is global, like the metrics recorder.
static KNOWN: RwLock<Series> = RwLock::new(BTreeMap::new());

/// Counts a request that was answered.
pub fn count_request(method: &'static str, route: &str, status: u16, took: Duration) {
    let count = |(requests, seconds): &(Counter, Histogram)| {
        requests.increment(1);
        seconds.record(took.as_secs_f64());
    };
    let known = KNOWN.read();
    if let Some(series) = known.get(&(method, status)).and_then(|routes| routes.get(route)) {
        return count(series);
    }
    drop(known);
    let (path, text) = (route.to_owned(), status.to_string());
    let requests = metrics::counter!(
        "dist_agent_http_requests_total", "method" => method, "path" => path.clone(), "status" => text
    );
    let seconds = metrics::histogram!("dist_agent_http_request_seconds", "method" => method, "path" => path.clone());
    let series = (requests, seconds);
    count(&series);
    let mut known = KNOWN.write();
    known.entry((method, status)).or_default().insert(path, series);
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn every_request_is_counted_by_method_route_and_status() {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            for status in [200, 200, 404, 200] {
                count_request("GET", "/counted", status, Duration::ZERO);
            }
        });
        let page = recorder.handle().render();
        for end in [
            r#"_http_requests_total{method="GET",path="/counted",status="200"} 3"#,
            r#"_http_requests_total{method="GET",path="/counted",status="404"} 1"#,
            r#"_http_request_seconds_count{method="GET",path="/counted"} 4"#,
        ] {
            assert!(page.lines().any(|line| line.ends_with(end)), "{end} is not in\n{page}");
        }
    }
}
