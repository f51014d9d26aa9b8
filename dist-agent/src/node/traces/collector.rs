//! Sends traces to a collector, by OTLP over HTTP. OpenTelemetry's standard environment variables, such as
//! `OTEL_EXPORTER_OTLP_ENDPOINT`, configure the collector's address, the headers and the sampling.

use std::env;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::{HeaderMap, Uri};
use dist_agent_api::Location;
use dist_agent_client::https;
use opentelemetry::KeyValue;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_http::{Bytes, HeaderExtractor, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::level_filters::LevelFilter;
use tracing::{Metadata, Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

/// The environment variables for the collector's address, each with the path to append. The first takes precedence. If
/// neither is set, no traces are sent.
const ENDPOINTS: [(&str, &str); 2] =
    [("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", ""), ("OTEL_EXPORTER_OTLP_ENDPOINT", "/v1/traces")];
/// The exporter logs its address, so only [`Sender`] gets the real one.
const SHOWN_ENDPOINT: &str = "/collector";
/// The crates whose spans are sent. The spans of other libraries are left out, because they are useless without log
/// events, which are never sent.
const SENT: [&str; 2] = ["dist_agent", "raft_kv"];
/// The environment variables for the timeout of sending one batch of spans, in milliseconds. If both are set, the first
/// takes precedence.
const TIMEOUTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"];
/// The timeout of sending one batch of spans, unless a variable in `TIMEOUTS` is set.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of flushing the remaining spans when the node stops.
const LAST_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size of a collector's response.
const MAX_ANSWER_BYTES: u64 = 1 << 20;

/// Sends spans, if a collector is configured.
pub(in crate::node) struct Traces {
    provider: Option<SdkTracerProvider>,
    /// The error, if a collector is configured but the configuration is invalid.
    refused: Option<TracesError>,
}

/// The reason why no traces are sent although a collector is configured.
#[derive(Debug, thiserror::Error)]
enum TracesError {
    #[error(transparent)]
    Exporter(#[from] ExporterBuildError),
    #[error("OTEL_TRACES_EXPORTER is {0:?}, but only `otlp` and `none` are supported")]
    Unknown(String),
    #[error("{0} is {1:?}, but must be a URL such as http://127.0.0.1:4318")]
    Endpoint(&'static str, Location),
}

impl Traces {
    /// Starts sending traces, labelled with the name `node`. An invalid environment variable disables traces, but does
    /// not prevent the node from starting.
    pub(in crate::node) fn start(node: &str) -> Self {
        match provider(node) {
            Ok(provider) => Self { provider, refused: None },
            Err(error) => Self { provider: None, refused: Some(error) },
        }
    }

    /// Logs whether traces are sent. Call this after logging has been initialized.
    pub(in crate::node) fn log_status(&self) {
        match &self.refused {
            Some(error) => tracing::error!(%error, "traces disabled: an OpenTelemetry environment variable is invalid"),
            None if self.provider.is_some() => tracing::info!("traces enabled: they are sent to a collector"),
            None => {}
        }
    }

    /// The layer that collects the spans.
    pub(in crate::node) fn layer<S>(&self) -> Option<impl Layer<S> + use<S>>
    where
        S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
    {
        let tracer = self.provider.as_ref()?.tracer("dist-agent");
        let layer = tracing_opentelemetry::layer().with_tracer(tracer).with_location(false).with_threads(false);
        Some(layer.with_filter(filter_fn(is_sent).with_max_level_hint(LevelFilter::DEBUG)))
    }

    /// Flushes the remaining spans, and stops the exporter.
    pub(in crate::node) fn stop(self) {
        if let Some(provider) = self.provider
            && let Err(error) = provider.shutdown_with_timeout(LAST_TIMEOUT)
        {
            tracing::warn!(%error, "sending the remaining traces at shutdown failed");
        }
    }
}

/// Builds the provider that exports spans. Returns `None` if no collector is configured, or if traces are disabled.
fn provider(node: &str) -> Result<Option<SdkTracerProvider>, TracesError> {
    let set = |name: &str| env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    let is_disabled = set("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let given = ENDPOINTS.into_iter().find_map(|(name, path)| Some((name, Location::new(set(name)?), path)));
    let Some((variable, given, path)) = given.filter(|_| !is_disabled) else { return Ok(None) };
    if !wants_otlp(set("OTEL_TRACES_EXPORTER"))? {
        return Ok(None);
    }
    let timeout = timeout(TIMEOUTS.iter().find_map(|name| set(name)));
    let sender = Sender::new(endpoint(&given, path).ok_or(TracesError::Endpoint(variable, given))?, timeout);
    let exporter =
        SpanExporter::builder().with_http().with_endpoint(SHOWN_ENDPOINT).with_http_client(sender).build()?;
    let own = [("service.name", "dist-agent"), ("service.instance.id", node)];
    let resource =
        Resource::builder_empty().with_attributes(own.map(|(key, value)| KeyValue::new(key, value.to_owned())));
    let resource =
        resource.with_detectors(&[Box::new(TelemetryResourceDetector), Box::new(EnvResourceDetector::new())]);
    let resource = match set("OTEL_SERVICE_NAME") {
        Some(name) => resource.with_service_name(name),
        None => resource,
    };
    let provider = SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource.build()).build();
    Ok(Some(provider))
}

/// Appends `path` to a URL. Returns `None` if the result is invalid.
fn endpoint(given: &Location, path: &str) -> Option<Location> {
    let base = if path.is_empty() { given.expose() } else { given.expose().trim_end_matches('/') };
    let url = format!("{base}{path}");
    let is_valid = url.parse::<Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    is_valid.then(|| Location::new(url))
}

/// Whether traces must be sent by OTLP. `exporters` is the comma-separated list in `OTEL_TRACES_EXPORTER`.
fn wants_otlp(exporters: Option<String>) -> Result<bool, TracesError> {
    let Some(exporters) = exporters else { return Ok(true) };
    let is_named = |name: &str| exporters.split(',').any(|exporter| exporter.trim().eq_ignore_ascii_case(name));
    match (is_named("otlp"), is_named("none")) {
        (true, _) => Ok(true),
        (false, true) => Ok(false),
        (false, false) => Err(TracesError::Unknown(exporters)),
    }
}

/// Parses a timeout in milliseconds. As OpenTelemetry requires, text that is not a number is ignored.
fn timeout(given: Option<String>) -> Duration {
    let millis = given.and_then(|millis| millis.parse().ok()).filter(|millis| *millis > 0);
    millis.map_or(DEFAULT_TIMEOUT, Duration::from_millis)
}

/// Makes a span part of the caller's trace, which the `traceparent` header identifies.
pub(super) fn continue_trace(span: &Span, headers: &HeaderMap) {
    if !span.is_disabled() {
        let parent = TraceContextPropagator::new().extract(&HeaderExtractor(headers));
        // Ignore the error: the call fails if spans are not exported, and then there is no trace to continue.
        let _ = span.set_parent(parent);
    }
}

fn is_sent(metadata: &Metadata<'_>) -> bool {
    metadata.is_span() && SENT.iter().any(|target| metadata.target().starts_with(target))
}

/// The HTTP client of the exporter. It may block, because the exporter has a thread of its own.
#[derive(Debug)]
struct Sender {
    agent: ureq::Agent,
    endpoint: Location,
}

impl Sender {
    fn new(endpoint: Location, timeout: Duration) -> Self {
        // Use no proxy, because the collector's address is configured explicitly, and may be on this machine.
        Self { agent: https::agent(ureq::Agent::config_builder().timeout_global(Some(timeout)), None, None), endpoint }
    }
}

#[async_trait]
impl HttpClient for Sender {
    async fn send_bytes(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        *request.uri_mut() = self.endpoint.expose().parse()?;
        let (parts, mut body) = self.agent.run(request.map(|body| body.to_vec()))?.into_parts();
        let body = body.with_config().limit(MAX_ANSWER_BYTES).read_to_vec()?;
        // The exporter logs the body of a refusal, which may repeat the credentials.
        let body = if parts.status.is_success() { body.into() } else { Bytes::new() };
        Ok(Response::from_parts(parts, body))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn variables_are_parsed_as_opentelemetry_specifies() {
        let wants = |exporters: &str| wants_otlp(Some(exporters.to_owned())).ok();
        assert_eq!(
            [wants("otlp"), wants("console, OTLP"), wants("none"), wants("zipkin")],
            [Some(true), Some(true), Some(false), None]
        );
        let url = |given: &str, path| endpoint(&Location::new(given), path).map(|url| url.expose().to_owned());
        assert_eq!(url("http://a:b@h/otlp/", "/v1/traces").as_deref(), Some("http://a:b@h/otlp/v1/traces"));
        assert_eq!(url("https://h/spans/", "").as_deref(), Some("https://h/spans/"));
        assert_eq!(url("h:4318", ""), None);
        assert!(wants_otlp(None).is_ok_and(|wants| wants));
        assert_eq!(timeout(Some("2500".into())), Duration::from_millis(2_500));
        for wrong in [None, Some("0"), Some("soon")] {
            assert_eq!(timeout(wrong.map(str::to_owned)), DEFAULT_TIMEOUT);
        }
    }

    #[test]
    fn a_redirect_is_no_success() {
        let collector = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/v1/traces", collector.local_addr().unwrap());
        std::thread::spawn(move || {
            use std::io::{BufRead as _, Write as _};
            for mut connection in collector.incoming().map_while(Result::ok) {
                let lines = std::io::BufReader::new(connection.try_clone().unwrap()).lines().map_while(Result::ok);
                lines.take_while(|line| !line.is_empty()).for_each(drop);
                let head = "HTTP/1.1 302 Found\r\nLocation: /login\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
                connection.write_all(head.as_bytes()).unwrap();
            }
        });
        let request = Request::post(SHOWN_ENDPOINT).body(Bytes::new()).unwrap();
        let response =
            Sender::new(Location::new(url), DEFAULT_TIMEOUT).send_bytes(request).now_or_never().unwrap().unwrap();
        assert_eq!(response.status(), 302);
    }
}
