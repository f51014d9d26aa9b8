//! Sign-up and login with a password. The node signs and verifies the tokens, and `tokens.toml` lists their rights.
#![allow(clippy::result_large_err, reason = "the error of a route is a whole response")]

use std::{num::NonZeroU32, time::Duration};

use dist_agent::axum::{Json, Router, extract::State, http::StatusCode, response::Result, routing::post};
use dist_agent::{NodeHandle, errors::ErrorCode};
use ring::pbkdf2::{self, PBKDF2_HMAC_SHA256};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::account::agent::{Account, Credentials};
use super::types::SHOP;

const SESSION: Duration = Duration::from_secs(3_600);
const MIN_PASSWORD_CHARS: usize = 8;
const HASH_ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).expect("the number is not 0");
const MAX_RUNNING_HASHES: usize = 2;
const WRONG_LOGIN: (StatusCode, &str) = (StatusCode::FORBIDDEN, "the address or the password is wrong");

pub fn router() -> Router<NodeHandle> {
    Router::new().route("/api/sign-up", post(sign_up)).route("/api/login", post(log_in))
}

#[derive(Deserialize)]
struct Login {
    email: String,
    password: String,
}

impl Login {
    fn key(&self) -> String {
        self.email.trim().to_lowercase()
    }
}

#[derive(Serialize)]
struct Session {
    customer: String,
    token: String,
}

/// If the address is taken, this is a login. So a browser can repeat a sign-up whose answer was lost.
async fn sign_up(State(node): State<NodeHandle>, Json(login): Json<Login>) -> Result<Json<Session>> {
    if login.password.chars().count() < MIN_PASSWORD_CHARS {
        let message = format!("the password is too short: use at least {MIN_PASSWORD_CHARS} characters");
        return Err((StatusCode::BAD_REQUEST, message).into());
    }
    let password = login.password.clone();
    let credentials = hashing(move || new_credentials(&password)).await?;
    let customer = credentials.customer.clone();
    let account = node.agents().get::<Account>(SHOP, &login.key())?;
    match account.open(credentials).await {
        Ok(()) => begin_session(&node, customer),
        Err(error) if error.code() == ErrorCode::AlreadyExists => log_in(State(node), Json(login)).await,
        Err(error) => Err(error.into()),
    }
}

async fn log_in(State(node): State<NodeHandle>, Json(login): Json<Login>) -> Result<Json<Session>> {
    let account = node.agents().get::<Account>(SHOP, &login.key())?;
    let Credentials { customer, salt, password_hash } = account.credentials().optional().await?.ok_or(WRONG_LOGIN)?;
    let password = login.password.into_bytes();
    let verify = move || pbkdf2::verify(PBKDF2_HMAC_SHA256, HASH_ROUNDS, &salt, &password, &password_hash);
    hashing(verify).await?.map_err(|_| WRONG_LOGIN)?;
    begin_session(&node, customer)
}

fn begin_session(node: &NodeHandle, customer: String) -> Result<Json<Session>> {
    Ok(Json(Session { token: node.sign_token(&customer, SESSION, &[])?, customer }))
}

fn new_credentials(password: &str) -> Credentials {
    let (salt, mut password_hash) = (rand::random::<[u8; 16]>().to_vec(), vec![0; 32]);
    pbkdf2::derive(PBKDF2_HMAC_SHA256, HASH_ROUNDS, &salt, password.as_bytes(), &mut password_hash);
    Credentials { customer: format!("{:032x}", rand::random::<u128>()), salt, password_hash }
}

/// Runs a hash on another thread. Hashes are slow on purpose, so a burst of logins must not take all cores.
async fn hashing<T: Send + 'static>(hash: impl FnOnce() -> T + Send + 'static) -> Result<T, StatusCode> {
    static SLOTS: Semaphore = Semaphore::const_new(MAX_RUNNING_HASHES);
    let slot = SLOTS.acquire().await;
    let hashed = tokio::task::spawn_blocking(move || {
        let _slot = slot;
        hash()
    });
    hashed.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}
