//! Limits an axum service to one request per second for each IP address, in bursts of five.
//!
//! ```text
//! cargo run -p quota --example http_limit
//! curl -i 'http://127.0.0.1:3000/?[1-6]'
//! ```

use std::{
    error::Error,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use axum::{
    Router,
    extract::{ConnectInfo, Request, State},
    http::{StatusCode, header::RETRY_AFTER},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
};
use quota::{Limiter, Rate};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind("127.0.0.1:3000").await?;
    println!("listening on http://{}", listener.local_addr()?);
    Ok(serve(listener, Rate::per_second(1, 5)?).await?)
}

/// Serves each IP address at this rate.
pub async fn serve(listener: TcpListener, rate: Rate) -> io::Result<()> {
    let limiter = Arc::new(Limiter::<IpAddr>::new(rate));
    let app: Router = Router::new().route("/", get(|| async { "hello\n" })).layer(from_fn_with_state(limiter, limit));
    axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await
}

/// Behind a proxy, all clients have the same address. Use the authenticated user as the key there.
async fn limit(
    State(limiter): State<Arc<Limiter<IpAddr>>>,
    ConnectInfo(client): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    if let Err(refused) = limiter.take(client.ip(), 1) {
        // The header has whole seconds. Round up, so that the retry does not come too early.
        let seconds = limiter.retry_after(refused, Instant::now()).map(|wait| wait.as_nanos().div_ceil(1_000_000_000));
        let header = seconds.map(|seconds| [(RETRY_AFTER, seconds.to_string())]);
        return (StatusCode::TOO_MANY_REQUESTS, header, format!("{refused}\n")).into_response();
    }
    let remaining = limiter.remaining(&client.ip());
    ([("ratelimit-remaining", remaining.to_string())], next.run(request).await).into_response()
}
