//! HTTP sinks. A *sink* is an external system to which agents send messages, called *effects*. The node sends each
//! effect to the URL of its sink as a POST. An effect that fails permanently is kept as a *dead letter*.
//!
//! | answer | result |
//! |---|---|
//! | 2xx | The effect is done. A body `{"command": …}` is run by the sending agent, if the sink lists that command. |
//! | 400, 410, 413, 422 | The effect becomes a dead letter. |
//! | any other status, or no answer | The effect is sent again. `Retry-After` pauses the whole sink. |
//!
//! The options of a sink can change this table: see `options.rs`. For several effects in one request, see `batch.rs`.

mod batch;
mod connections;
mod options;
mod retry_after;
mod signature;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use checked_locks::Subscription;
use dist_agent_api::bodies::MAX_BODY_BYTES;
use dist_agent_api::name_in;
use dist_agent_core::agent::effects::{Delivery, NotDelivered, SinkAnswer};
use dist_agent_core::agents::Agents;
use dist_agent_core::state_machine::registry::RegistryBuilder;
use dist_agent_json::codec::{Codec, Codecs, Integers};
use hyper::Request;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT};
use rafted_value::Gate;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use self::connections::{Answer, BodyEnd, Connections};
use self::options::{OptionsByName, SinkOptions};
use super::settings::{SinkArgs, SinkUrl};

/// The default time limit for one call.
const DEFAULT_PATIENCE: Duration = Duration::from_secs(30);

/// From these forms on, a dead letter keeps the id of its delivery.
const LETTERS_KEEP_IDS: Gate = Gate::new(7);

/// The maximum size of a sink's answer. It equals the maximum size of a command that a client sends.
const MAX_ANSWER_BYTES: usize = MAX_BODY_BYTES;

/// The maximum number of characters of a sink's answer that an error message quotes.
const MAX_QUOTED_CHARS: usize = 200;

/// Checks the flags for sinks, and registers each `--sink`. `codecs` must contain all modules of the node. Call this
/// inside the runtime, in which a task then reloads the options.
pub(super) fn register(args: &SinkArgs, modules: &mut RegistryBuilder, codecs: &Codecs) -> Result<(), String> {
    args.check(&modules.sink_names())?;
    let tls = connections::tls(args.sink_ca.as_deref()).map_err(|error| format!("--sink-ca: {error}"))?;
    let names = args.urls().map(|(name, _)| name.clone()).collect();
    let options =
        options::follow(args.sink_options.as_deref(), names).map_err(|error| format!("--sink-options: {error}"))?;
    for (name, url) in args.urls() {
        let connections = Connections::new(url.location.clone(), tls.clone());
        let sink = Arc::new(HttpSink {
            name: name.clone(),
            url: url.clone(),
            options: options.clone(),
            connections,
            codecs: codecs.clone(),
        });
        modules.add(|registry| {
            let named = sink.clone();
            registry.http_sinks.insert(name, move || named.options().is_open_to_clients);
            let call = move || Call::new(sink.clone());
            match args.batch_items(name) {
                Some(items) => registry
                    .sink_batch_fn(name, DEFAULT_PATIENCE, items, move |agents, batch| call().run_batch(agents, batch)),
                None => registry.sink_fn(name, DEFAULT_PATIENCE, move |agents, delivery| call().run(agents, delivery)),
            }
        });
    }
    Ok(())
}

struct HttpSink {
    name: String,
    url: SinkUrl,
    options: Subscription<OptionsByName>,
    connections: Connections,
    codecs: Codecs,
}

impl HttpSink {
    fn options(&self) -> Arc<SinkOptions> {
        self.options.read(|options| options.get(&self.name).cloned()).unwrap_or_default()
    }
}

/// One call of a sink. It keeps the options with which it began, so that it hides the secrets that it has sent, even if
/// they are rotated meanwhile.
struct Call {
    sink: Arc<HttpSink>,
    options: Arc<SinkOptions>,
}

impl Call {
    fn new(sink: Arc<HttpSink>) -> Self {
        Self { options: sink.options(), sink }
    }

    async fn run(self, agents: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
        let module = delivery.sender.module().to_owned();
        let answer = self.post(&agents, delivery).await?;
        if answer.status.is_success() && self.options.reads_answers() {
            return match self.command_in(&agents, &answer, &module) {
                Err(NotDelivered::Never(reason)) => Ok(SinkAnswer::failed(reason)),
                result => result,
            };
        }
        Ok(SinkAnswer::done())
    }

    /// Sends effects of one agent. After a permanent failure, the caller sends them in smaller batches.
    async fn run_batch(self, agents: Agents, deliveries: Vec<Delivery>) -> Result<(), NotDelivered> {
        let Some(sender) = deliveries.first().map(|first| first.sender.clone()) else { return Ok(()) };
        let payload = batch::body(&deliveries).map_err(|error| NotDelivered::Never(error.to_string()))?;
        let status = self.post(&agents, Delivery { id: batch::key(&deliveries), sender, payload }).await?.status;
        // A status such as 409 may mean that the service has one of the items, and has stored none of the others.
        if !status.is_success() && deliveries.len() > 1 {
            return Err(NotDelivered::Never(format!("the sink answered {status}, which may apply to only one item")));
        }
        Ok(())
    }

    /// Sends a request, and returns the answer if its status is 2xx or one of `done-statuses`.
    async fn post(&self, agents: &Agents, delivery: Delivery) -> Result<Answer, NotDelivered> {
        let request = self.request(delivery).map_err(|error| NotDelivered::Never(error.to_string()))?;
        let answer = self.sink.connections.send(request, MAX_ANSWER_BYTES).await.map_err(NotDelivered::Later)?;
        let status = answer.status;
        if status.is_success() || self.options.done_statuses.contains(&status) {
            return Ok(answer);
        }
        let hint =
            if status.is_redirection() { " (redirects are not followed: give --sink the final URL)" } else { "" };
        let reason = format!("the sink answered {status}{hint}{}", self.quote(&answer.body));
        if self.options.is_final(status) {
            return Err(NotDelivered::Never(reason));
        }
        let Some(pause) = retry_after::pause(&answer.headers, SystemTime::now()) else {
            return Err(NotDelivered::Later(reason));
        };
        Err(agents.pause_sink(&self.sink.name, pause, &format!("{reason} (Retry-After: {pause:.0?})")))
    }

    fn request(&self, Delivery { id, sender, payload }: Delivery) -> Result<Request<Body>, hyper::http::Error> {
        let mut request = Request::post(self.sink.url.uri.clone())
            .header(HOST, &self.sink.url.authority)
            .header(USER_AGENT, concat!("dist-agent/", env!("CARGO_PKG_VERSION")))
            .header(CONTENT_TYPE, content_type(&payload))
            // Some servers refuse a POST without this header, and hyper omits it for an empty body.
            .header(hyper::header::CONTENT_LENGTH, payload.len())
            .header(hyper::header::ACCEPT_ENCODING, "identity")
            .header("idempotency-key", &id)
            .header("x-agent", batch::address(&sender));
        if let Some(authorization) = &self.sink.url.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        if !self.options.signing_keys.is_empty() {
            let values = signature::sign(&self.options.signing_keys, &id, SystemTime::now(), &payload);
            for (name, value) in signature::HEADERS.into_iter().zip(values) {
                request = request.header(name, value);
            }
        }
        let mut request = request.body(Body::from(payload))?;
        // This replaces the node's own headers of the same names.
        request.headers_mut().extend(self.options.headers.clone());
        Ok(request)
    }

    /// Reads the command in a successful answer. Only a JSON object can contain a command, so any other body is
    /// ignored. An object that cannot be read is an error, because ignoring it could lose a command.
    fn command_in(&self, agents: &Agents, answer: &Answer, module: &str) -> Result<SinkAnswer, NotDelivered> {
        #[derive(Deserialize)]
        struct Object<'a> {
            #[serde(borrow)]
            command: Option<&'a RawValue>,
        }
        let explain = |fault: &str| {
            let (status, quote) = (answer.status, self.quote(&answer.body));
            let hint = "if this sink sends no commands, set `commands = []` in --sink-options";
            format!("the sink answered {status}, but {fault}{quote}; {hint}")
        };
        let unusable = |fault: &str| NotDelivered::Never(explain(fault));
        if let BodyEnd::Broken(error) = &answer.end {
            return Err(NotDelivered::Later(error.clone()));
        }
        if answer.is_compressed() && !answer.body.is_empty() {
            return Err(unusable("its body is compressed: answer without Content-Encoding"));
        }
        let text = batched_comm::text::decode(&answer.body);
        let body = text.as_deref().map_or(&answer.body[..], str::as_bytes);
        if !body.trim_ascii_start().starts_with(b"{") {
            return Ok(SinkAnswer::done());
        }
        if answer.end == BodyEnd::TooLarge {
            return Err(unusable(&format!("its body has more than the {MAX_ANSWER_BYTES} bytes that are allowed")));
        }
        let object: Object<'_> = serde_json::from_slice(body).map_err(|error| match answer.end {
            BodyEnd::Unconfirmed if error.is_eof() => {
                NotDelivered::Later("the sink closed the connection in the middle of its answer".to_owned())
            }
            _ => unusable(&format!("its body is not valid JSON ({error})")),
        })?;
        let Some(json) = object.command else { return Ok(SinkAnswer::done()) };
        let codec =
            self.sink.codecs.get(module).ok_or_else(|| unusable(&format!("this node has no module {module:?}")))?;
        let command = codec.command(json.get().as_bytes(), Integers::OrDoubles).map_err(|error| {
            let error = self.excerpt(&error.to_string());
            unusable(&format!("its command is not valid for the module {module:?} ({error})"))
        })?;
        let name = command_name(&*codec, module, json);
        if !self.options.allows(&name) {
            let fault = format!("its command {name:?} has not run (to allow it, add it to the sink's `commands`)");
            // The sink has acted. A letter that is sent again under a new id would make it act twice.
            let keeps_id = agents.nodes().published().is_open(LETTERS_KEEP_IDS);
            return Err(if keeps_id { unusable(&fault) } else { NotDelivered::Later(explain(&fault)) });
        }
        Ok(SinkAnswer::encoded(module, codec.version(), command))
    }

    /// Returns an excerpt of `body`, formatted to be appended to an error message. The result is empty if the body is
    /// empty.
    fn quote(&self, body: &[u8]) -> String {
        match body.trim_ascii() {
            [] => String::new(),
            body => format!(": {}", self.excerpt(&String::from_utf8_lossy(body))),
        }
    }

    /// Makes a text from the sink safe for logs: removes secrets, shortens it, and escapes control characters.
    fn excerpt(&self, text: &str) -> String {
        let text = self.sink.url.without_secrets(text, &self.options.secrets);
        let (mut characters, mut excerpt) = (text.chars(), String::new());
        for character in characters.by_ref().take(MAX_QUOTED_CHARS) {
            match character {
                '"' | '\'' => excerpt.push(character),
                _ => excerpt.extend(character.escape_debug()),
            }
        }
        excerpt.extend(characters.next().map(|_| '…'));
        excerpt
    }
}

/// Returns the name by which a sink lists a valid command. If the commands of a module have no names, the module's name
/// stands for all of them.
fn command_name(codec: &dyn Codec, module: &str, json: &RawValue) -> String {
    name_in(json.get()).filter(|_| !codec.command_names().is_empty()).unwrap_or_else(|| module.to_owned())
}

/// Web frameworks choose a parser by the content type, so the type must describe the payload.
fn content_type(payload: &[u8]) -> &'static str {
    match str::from_utf8(payload) {
        Ok(text) if serde_json::from_str::<IgnoredAny>(text).is_ok() => "application/json",
        Ok(_) => "text/plain; charset=utf-8",
        Err(_) => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_type_describes_the_payload() {
        let rows: [(&[u8], &str); 6] = [
            (br#" {"a": [1]} "#, "application/json"),
            (br#""a note""#, "application/json"),
            ("gr\u{fc}n".as_bytes(), "text/plain; charset=utf-8"),
            (b"{} {}", "text/plain; charset=utf-8"),
            (b"", "text/plain; charset=utf-8"),
            (b"\"\xff\"", "application/octet-stream"),
        ];
        for (payload, expected) in rows {
            assert_eq!(content_type(payload), expected, "{}", payload.escape_ascii());
        }
    }
}
