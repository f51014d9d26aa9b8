//! A chat service with a language model. Users sign up with a unique address, have credits and any number of chats, and
//! get mails on a schedule. The example has no login: `dist-agent/examples/chat/README.md` explains how to add one.
//!
//! ```text
//! cargo run -p dist-agent --features node --example saas -- dev
//! > command default email ann@example.org {"sign_up": {"name": "Ann"}}
//! > command default user USER {"book": {"amount": 10, "reason": "welcome"}}
//! > command default user USER {"new_chat": {"title": "Tea"}}
//! > command default conversation CHAT {"say": {"text": "Green or black?", "context": 20}}
//! > query default user USER {"statement": {}}
//! ```
//!
//! `USER` is the reply of `sign_up`, and `CHAT` that of `new_chat`. `curl -N localhost:8101/news/default/USER` follows
//! the user's news.

mod conversation;
mod email;
mod user;

use std::{convert::Infallible, process::ExitCode, time::Duration};

use dist_agent::axum::extract::{Path, State};
use dist_agent::axum::response::sse::{Event, KeepAlive, Sse};
use dist_agent::axum::{Router, http::HeaderMap, response::IntoResponse, routing::get};
use dist_agent::{AgentError, Agents, Delivery, Node, NotDelivered, Received, SinkAnswer};

use self::{conversation::Conversation, email::Email, user::User};

/// Streams a user's news to a browser. A real product takes the user from a session cookie.
async fn news(
    State(agents): State<Agents>,
    Path((tenant, user)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, AgentError> {
    let after = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok());
    let listener = agents.get::<User>(&tenant, &user)?.listen(after).await?;
    let events = futures_util::stream::unfold(listener, |mut listener| async move {
        let event = match listener.next().await.ok()? {
            Received::Message(news) => Event::default().json_data(news).ok()?,
            _ => Event::default().event("missed").data("{}"),
        };
        Some((Ok::<_, Infallible>(event.id(listener.position().to_string())), listener))
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

/// A stand-in for the model.
async fn model(_: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    let text = format!("I have read {} bytes.", delivery.payload.len());
    Ok(SinkAnswer::call::<Conversation>(|chat| chat.answered(text)))
}

/// A stand-in for the mail server.
async fn mail(_: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    println!("mail to {}: {}", delivery.sender.key(), String::from_utf8_lossy(&delivery.payload));
    Ok(SinkAnswer::done())
}

fn main() -> ExitCode {
    Node::builder()
        .agent::<Email>()
        .agent::<User>()
        .show_state::<User>()
        .listeners::<User>()
        .agent::<Conversation>()
        .listeners::<Conversation>()
        .sink_fn("model", Duration::from_secs(60), model)
        .sink_fn("mail", Duration::from_secs(5), mail)
        .router(|node| Router::new().route("/news/{tenant}/{user}", get(news)).with_state(node.agents().clone()))
        .main()
}

#[cfg(test)]
mod tests;
