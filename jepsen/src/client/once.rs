//! Sends a transaction to `/multi-exec` with an idempotency key, to one coordinator after another.
//! It resends also after a success, and then expects the same replies.

use anyhow::Result;
use redis::{Arg, Cmd, Value};
use reqwest::StatusCode;
use sagedb_client::types::http::{HEADER_IDEMPOTENCY_KEY, PATH_MULTI_EXEC};
use serde_json::Value as Json;

use super::{Client, Outcome, Server, Servers};

const ATTEMPTS_MAX: usize = 3;

#[derive(Debug)]
pub(crate) struct OnceClient {
    client: Client,
    /// The client's own coordinator comes first.
    coordinators: Vec<Server>,
}

impl OnceClient {
    pub(crate) fn new(servers: &Servers, first: usize) -> Result<Self> {
        let mut coordinators = servers.coordinators.clone();
        coordinators.rotate_left(first);
        Ok(Self { client: Client::new(servers)?, coordinators })
    }

    /// Returns the replies to the commands. No other transaction of the run may have this `id`.
    pub(crate) async fn exec(&self, id: u64, commands: Vec<Cmd>) -> Result<Vec<Value>, Outcome> {
        let body: Vec<Vec<String>> = commands.iter().map(arguments).collect();
        let mut known = Err(Outcome::Failed(String::new()));

        for server in self.coordinators.iter().cycle().take(ATTEMPTS_MAX) {
            known = match (known, self.send(server, id, &body).await) {
                (Ok(first), Ok(again)) if first == again => return Ok(first),
                (Ok(first), Ok(again)) => {
                    return Err(Outcome::Invalid(format!("{first:?}, but then {again:?}")));
                }
                (_, invalid @ Err(Outcome::Invalid(_))) => return invalid,
                // A refusal says nothing about earlier attempts.
                (earlier @ (Ok(_) | Err(Outcome::Unknown(_))), Err(_)) => earlier,
                (Err(_), result) => result,
            };
        }
        known
    }

    async fn send(
        &self,
        server: &Server,
        id: u64,
        body: &[Vec<String>],
    ) -> Result<Vec<Value>, Outcome> {
        let request = self.client.http.post(format!("{}{PATH_MULTI_EXEC}", server.url));
        let broken = |error: reqwest::Error| match format!("{error:?}") {
            reason if error.is_connect() => Outcome::Failed(reason),
            reason => Outcome::Unknown(reason),
        };

        let request = request.header(&HEADER_IDEMPOTENCY_KEY, id).json(body);
        let response = request.send().await.map_err(broken)?;
        let status = response.status();
        let json: Json = response.json().await.map_err(broken)?;
        match (status, &json) {
            (StatusCode::OK, Json::Array(results)) => results.iter().map(reply).collect(),
            (StatusCode::GATEWAY_TIMEOUT, _) => Err(Outcome::Unknown(json.to_string())),
            (StatusCode::BAD_REQUEST | StatusCode::SERVICE_UNAVAILABLE, _) => {
                Err(Outcome::Failed(json.to_string()))
            }
            _ => Err(Outcome::Invalid(format!("{status} {json}"))),
        }
    }
}

fn arguments(command: &Cmd) -> Vec<String> {
    let text = |argument| match argument {
        Arg::Simple(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        _ => unreachable!("no workload has a cursor"),
    };
    command.args_iter().map(text).collect()
}

fn reply(result: &Json) -> Result<Value, Outcome> {
    match result.get("result") {
        Some(Json::Null) => Ok(Value::Nil),
        Some(Json::String(text)) => Ok(Value::BulkString(text.clone().into())),
        other => {
            let integer = other.and_then(Json::as_i64).map(Value::Int);
            integer.ok_or_else(|| Outcome::Invalid(format!("unexpected result {result}")))
        }
    }
}
