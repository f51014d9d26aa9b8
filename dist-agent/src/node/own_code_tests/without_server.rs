//! Tests routes as the manual recommends: on a node in memory, without an HTTP server.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::routing::post;
use tower::ServiceExt as _;

use self::seat::Seat;
use crate::{AgentError, Agents};

#[crate::agent("seat")]
mod seat {
    #[derive(Default)]
    pub struct Seat {
        is_taken: bool,
    }

    impl Seat {
        /// Returns whether the seat was free.
        pub fn book(&mut self) -> bool {
            !std::mem::replace(&mut self.is_taken, true)
        }
    }
}

async fn book(State(agents): State<Agents>, Path((hall, seat)): Path<(String, String)>) -> Result<String, AgentError> {
    Ok(agents.get::<Seat>(&hall, &seat)?.book().await?.to_string())
}

#[tokio::test]
async fn a_router_calls_agents_without_an_http_server() {
    let agents = Agents::builder("test").in_memory().agent::<Seat>().start().await.unwrap();
    let routes = Router::new().route("/{hall}/{seat}", post(book)).with_state(agents.clone());
    let send = |path: &str| routes.clone().oneshot(Request::post(path).body(Body::empty()).unwrap());
    for expected in ["true", "false"] {
        let response = send("/default/7").await.unwrap();
        assert_eq!(to_bytes(response.into_body(), usize::MAX).await.unwrap(), expected);
    }
    assert_eq!(send("/missing/7").await.unwrap().status(), StatusCode::NOT_FOUND);
    agents.shutdown().await;
}
