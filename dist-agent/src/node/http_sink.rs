//! HTTP sinks. A *sink* is an external system to which agents send messages, called *effects*. The node sends each
//! effect to the URL of its sink as a POST. An effect that fails permanently is kept as a *dead letter*.
//!
//! | answer | result |
//! |---|---|
//! | 2xx | The effect is done. A body `{"command": …}` is run as a command of the sending agent. |
//! | 400, 410, 413, 422 | The effect becomes a dead letter. |
//! | any other status, or no answer | The effect is sent again. |

mod connections;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use dist_agent_dev::client::escaped;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Request, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use self::connections::{Answer, Connections};
use super::json::codec::{Codecs, Integers};
use super::settings::{MAX_BODY_BYTES, SinkArgs, SinkUrl};
use crate::agent::effect::{Delivery, NotDelivered, SinkAnswer};
use crate::agent::module_registry::RegistryBuilder;

/// The default time limit for one call.
const DEFAULT_PATIENCE: Duration = Duration::from_secs(30);

/// The maximum size of a sink's answer. It equals the maximum size of a command that a client sends.
const MAX_ANSWER_BYTES: usize = MAX_BODY_BYTES;

/// The maximum number of characters of a sink's answer that an error message quotes.
const MAX_QUOTED_CHARS: usize = 200;

/// The statuses with which a sink rejects an effect permanently. Statuses such as 401 and 404 are not listed, because
/// they usually mean that the sink is misconfigured. A retry can succeed once the configuration is corrected.
const REJECTIONS: [StatusCode; 4] =
    [StatusCode::BAD_REQUEST, StatusCode::GONE, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::UNPROCESSABLE_ENTITY];

/// Checks the flags for sinks, and registers each `--sink`. `codecs` must contain all modules of the node.
pub(super) fn register(args: &SinkArgs, modules: &mut RegistryBuilder, codecs: &Codecs) -> Result<(), String> {
    args.check(&modules.sink_names())?;
    let tls = connections::tls(args.sink_ca.as_deref()).map_err(|error| format!("--sink-ca: {error}"))?;
    for (name, url) in args.urls() {
        let connections = Connections::new(url.clone(), tls.clone());
        let sink = Arc::new(HttpSink { url: url.clone(), connections, codecs: codecs.clone() });
        let call = move |_, delivery| sink.clone().call(delivery);
        modules.add(|registry| {
            registry.public_sinks.insert(name.to_owned());
            registry.sink_fn(name, DEFAULT_PATIENCE, call)
        });
    }
    Ok(())
}

struct HttpSink {
    url: SinkUrl,
    connections: Connections,
    codecs: Codecs,
}

impl HttpSink {
    async fn call(self: Arc<Self>, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
        let module = delivery.sender.module().to_owned();
        let request = self.request(delivery).map_err(|error| NotDelivered::Never(error.to_string()))?;
        let answer = self.connections.send(request, MAX_ANSWER_BYTES).await.map_err(NotDelivered::Later)?;
        let status = answer.status;
        if status.is_success() {
            return self.command_in(&answer, &module).map_err(|fault| {
                NotDelivered::Never(format!("the sink answered {status}, but {fault}{}", self.quote(&answer.body)))
            });
        }
        let hint =
            if status.is_redirection() { " (redirects are not followed: give --sink the final URL)" } else { "" };
        let reason = format!("the sink answered {status}{hint}{}", self.quote(&answer.body));
        Err(if REJECTIONS.contains(&status) { NotDelivered::Never(reason) } else { NotDelivered::Later(reason) })
    }

    fn request(&self, Delivery { id, sender, payload }: Delivery) -> Result<Request<Body>, hyper::http::Error> {
        let mut request = Request::post(self.url.path_and_query.clone())
            .header(HOST, &self.url.authority)
            .header(USER_AGENT, concat!("dist-agent/", env!("CARGO_PKG_VERSION")))
            .header(CONTENT_TYPE, content_type(&payload))
            // Some servers refuse a POST without this header, and hyper omits it for an empty body.
            .header(hyper::header::CONTENT_LENGTH, payload.len())
            .header(hyper::header::ACCEPT_ENCODING, "identity")
            .header("idempotency-key", id)
            .header("x-agent", format!("{}/{}/{}", sender.quota(), sender.module(), escaped(sender.key())));
        if let Some(authorization) = &self.url.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        request.body(payload.into())
    }

    /// Reads the command in a successful answer. Only a JSON object can contain a command, so any other body is
    /// ignored. An object that cannot be read is an error, because ignoring it could lose a command.
    fn command_in(&self, answer: &Answer, module: &str) -> Result<SinkAnswer, String> {
        #[derive(Deserialize)]
        struct Object<'a> {
            #[serde(borrow)]
            command: Option<&'a RawValue>,
        }
        if answer.is_compressed && !answer.body.is_empty() {
            return Err("its body is compressed: answer without Content-Encoding".to_owned());
        }
        let text = batched_comm::text::decode(&answer.body);
        let body = text.as_deref().map_or(&answer.body[..], str::as_bytes);
        if !body.trim_ascii_start().starts_with(b"{") {
            return Ok(SinkAnswer::done());
        }
        if answer.is_cut {
            return Err(format!("its body has more than the {MAX_ANSWER_BYTES} bytes that are allowed"));
        }
        let object: Object<'_> =
            serde_json::from_slice(body).map_err(|error| format!("its body is not valid JSON ({error})"))?;
        let Some(json) = object.command else { return Ok(SinkAnswer::done()) };
        let codec = self.codecs.get(module).ok_or_else(|| format!("this node has no module {module:?}"))?;
        let command = codec.command(json.get().as_bytes(), Integers::OrDoubles).map_err(|error| {
            format!("its command is not valid for the module {module:?} ({})", self.excerpt(&error.to_string()))
        })?;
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
        let text = self.url.without_secrets(text);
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
