//! Ties each handler to the type of answer that the table of routes declares.

use std::marker::PhantomData;

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use dist_agent_api::Code;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::state_machine::local_state::search_memory::Reservation;
use serde::Serialize;

use super::leader_hint::LeaderHint;

/// A successful response. If it is JSON, it has the type `A`.
pub(super) struct Answer<A>(Response, PhantomData<fn() -> A>);

impl<A: Serialize> Answer<A> {
    pub(super) fn json(body: &A) -> Result<Self, ApiError> {
        Ok(Self(json_response(serde_json::to_vec(body))?, PhantomData))
    }

    /// Like [`Self::json`], if the length of the text is known. The buffer then never grows.
    pub(super) fn sized_json(body: &A, bytes: usize) -> Result<Self, ApiError> {
        let mut json = Vec::<u8>::with_capacity(bytes);
        let written = serde_json::to_writer(&mut json, body);
        Ok(Self(json_response(written.map(|()| json))?, PhantomData))
    }

    /// Answers with a text that the caller has written. It must be the JSON of an `A`.
    pub(super) fn written(json: Bytes) -> Result<Self, ApiError> {
        Ok(Self(json_response(Ok(json))?, PhantomData))
    }

    /// Like [`Self::json`], for the result of a search. Its memory stays reserved until the client has read it.
    pub(super) fn held_json(body: &A, memory: Reservation) -> Result<Self, ApiError> {
        Ok(Self(json_response(serde_json::to_vec(body).map(|json| memory.hold_answer(json)))?, PhantomData))
    }

    /// Answers with server-sent events instead of JSON.
    pub(super) fn stream(events: Response) -> Self {
        Self(events, PhantomData)
    }

    pub(super) fn with_hint(mut self, hint: LeaderHint) -> Self {
        hint.add_to(&mut self.0);
        self
    }
}

fn json_response(json: serde_json::Result<impl Into<Body>>) -> Result<Response, ApiError> {
    let mut response =
        Response::<Body>::new(json.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

impl<A> IntoResponse for Answer<A> {
    fn into_response(self) -> Response {
        self.0
    }
}

/// The result of a handler whose route declares the answer `A`.
#[diagnostic::on_unimplemented(message = "the table of routes declares `{A}`, but the handler returns `{Self}`")]
pub(super) trait Declared<A> {}

impl<A> Declared<A> for Answer<A> {}
impl Declared<()> for StatusCode {}
impl Declared<()> for Response {}
impl<A, T: Declared<A>> Declared<A> for Result<T, ApiError> {}

/// A handler with the arguments `T`, whose route declares the answer `A`.
pub(super) trait Returns<A, T> {}

macro_rules! returns {
    ($($first:ident $($rest:ident)*)?) => {
        impl<A, H, F, $($first, $($rest),*)?> Returns<A, ($($first, $($rest),*)?)> for H
        where H: FnOnce($($first, $($rest),*)?) -> F, F: Future<Output: Declared<A>> {}

        $(returns!($($rest)*);)?
    };
}

returns!(T1 T2 T3 T4 T5 T6);
