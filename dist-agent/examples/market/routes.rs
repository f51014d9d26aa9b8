//! The page, the searches and the checkout. For seats and wallets, the page calls the agents directly, under `/v1`.
#![allow(clippy::result_large_err, reason = "the error of a route is a whole response")]

use std::{ops::Range, time::Duration};

use dist_agent::axum::extract::{DefaultBodyLimit, Path, Query, State};
use dist_agent::axum::http::StatusCode;
use dist_agent::axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use dist_agent::axum::routing::{MethodRouter, get, put};
use dist_agent::axum::{Json, Router, response::Result};
use dist_agent::{AgentError, EndUser, Failure, LogTime, NodeHandle, errors::ErrorCode, search::FoundPage};
use serde::{Deserialize, Serialize};

use super::event::agent::{Event, Listing};
use super::order::agent::{Order, Status, Summary};
use super::sinks;
use super::types::{Bill, Cart, Refusal, SHOP};

/// How long a request waits for steps across agents, before it is answered with [`UNFINISHED`].
const MAX_WAIT: Duration = Duration::from_secs(8);
const UNFINISHED: (StatusCode, &str) = (StatusCode::GATEWAY_TIMEOUT, "the request is still running: repeat it");
const MAX_BODY_BYTES: usize = 16 << 10;
/// The id of an order is stored and exported with each of its seats.
const MAX_ORDER_ID_CHARS: usize = 64;
const ITEMS_PER_PAGE: u32 = 20;

pub fn router() -> Router<NodeHandle> {
    Router::new()
        .route("/", file("text/html; charset=utf-8", include_str!("page/index.html")))
        .route("/market.css", file("text/css; charset=utf-8", include_str!("page/market.css")))
        .route("/market.js", file("text/javascript; charset=utf-8", include_str!("page/market.js")))
        .route("/api/cities/{city}", get(upcoming_events))
        .route("/api/orders", get(my_orders))
        .route("/api/orders/{id}", put(check_out))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
}

pub fn for_operators() -> Router<NodeHandle> {
    Router::new().route("/api/revenue", get(revenue))
}

/// Places an order, and waits for its outcome. The browser chooses the id, so a repeated request orders nothing more.
async fn check_out(
    State(node): State<NodeHandle>,
    user: EndUser,
    Path(id): Path<String>,
    Json(cart): Json<Cart>,
) -> Result<Json<Summary>> {
    if id.len() > MAX_ORDER_ID_CHARS || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        let message = format!("the id {id:?} is invalid: use at most {MAX_ORDER_ID_CHARS} of A-Z a-z 0-9 -");
        return Err((StatusCode::BAD_REQUEST, message).into());
    }
    let key = format!("{}.{id}", user.subject());
    let order = node.agents().get::<Order>(SHOP, &key)?;
    let refusal = match order.place(user.subject().into(), cart.clone()).await {
        Ok(Err(Refusal::Other { message })) => return Err((StatusCode::BAD_REQUEST, message).into()),
        Err(error) if error.code() == ErrorCode::AlreadyExists => None,
        Err(AgentError::CallRefused(call)) if call.failure::<Event, Refusal>() == Failure::NotFound => {
            Some(Refusal::NoSuchEvent { event: call.agent.key().into() })
        }
        placed => placed?.err(),
    };
    if let Some(status) = refusal.map(Status::Failed) {
        return Ok(Json(Summary { order: key, lines: cart.lines, bill: Bill::default(), status }));
    }
    let is_final = |summary: &Summary| matches!(summary.status, Status::Paid(_) | Status::Failed(_));
    Ok(Json(order.summary().until(MAX_WAIT, is_final).await?.ok_or(UNFINISHED)?))
}

async fn my_orders(
    State(node): State<NodeHandle>,
    user: EndUser,
    Query(paging): Query<Paging>,
) -> Result<Json<Page<Summary>>, AgentError> {
    let mut search = node.agents().find::<Order>(SHOP).by_customer().prefix((user.subject(),)).reverse();
    if let Some(cursor) = &paging.cursor {
        search = search.after(cursor);
    }
    page(search.limit(ITEMS_PER_PAGE).ask().summary()?.next_page().await?)
}

/// Lists the events of a city that start at the time `?from=`, or later.
async fn upcoming_events(
    State(node): State<NodeHandle>,
    Path(city): Path<String>,
    Query(start): Query<Start>,
    Query(paging): Query<Paging>,
) -> Result<Json<Page<Listing>>, AgentError> {
    let city = city.trim().to_lowercase();
    let mut search = node.agents().find::<Event>(SHOP).by_city().prefix((city,)).range(start.from..);
    if let Some(cursor) = &paging.cursor {
        search = search.after(cursor);
    }
    page(search.limit(ITEMS_PER_PAGE).ask().listing()?.next_page().await?)
}

/// Returns the cents that were paid from `?start=` to `?end=`.
async fn revenue(
    State(node): State<NodeHandle>,
    Query(period): Query<Range<LogTime>>,
) -> Result<Json<u64>, AgentError> {
    sinks::revenue(node.agents(), period).await.map(Json)
}

#[derive(Deserialize)]
struct Start {
    from: LogTime,
}

#[derive(Deserialize)]
struct Paging {
    cursor: Option<String>,
}

#[derive(Serialize)]
struct Page<T> {
    items: Vec<T>,
    next: Option<String>,
}

fn page<V, T>(found: Option<FoundPage<V, Result<T, AgentError>>>) -> Result<Json<Page<T>>, AgentError> {
    let (rows, next) = found.map(|page| (page.rows, page.next)).unwrap_or_default();
    let items = rows.into_iter().map(|row| row.answer).collect::<Result<_, AgentError>>()?;
    Ok(Json(Page { items, next }))
}

fn file(content_type: &'static str, content: &'static str) -> MethodRouter<NodeHandle> {
    let policy = "default-src 'self'; frame-ancestors 'none'";
    get(move || async move { ([(CONTENT_TYPE, content_type), (CONTENT_SECURITY_POLICY, policy)], content) })
}
