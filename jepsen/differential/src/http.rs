//! Sends the steps of an episode to `POST /`, `/pipeline` and `/multi-exec`.
//!
//! JSON has fewer types than RESP. So both servers' replies are [reduced](reduce) to those.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value as Json, json};

use crate::episode::{Episode, EpisodeStep, Mode};
use crate::resp::{Command, REPLY_TIMEOUT, Reply, bytes, latin1};

/// The generated commands that block or change their connection.
const NOT_OVER_HTTP: &str = "BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN SELECT \
                             UNWATCH WAIT WAITAOF WATCH";

/// The part of an episode that HTTP can carry; `None` if nothing is left.
pub(crate) fn restrict(Episode { mut steps, .. }: Episode) -> Option<Episode> {
    for step in &mut steps {
        step.commands.retain(can_send);
    }
    steps.retain(|step| !step.commands.is_empty() && step.mode != Mode::Multi { end: "DISCARD" });
    if steps.is_empty() { None } else { Some(Episode { resp3: false, steps }) }
}

fn can_send(command: &Command) -> bool {
    let name = command[0].to_uppercase();
    let blocks = name.starts_with("XREAD") && command.iter().any(|arg| arg == "BLOCK");
    let is_text = command.iter().all(|arg| str::from_utf8(&bytes(arg)).is_ok());
    is_text && !blocks && !NOT_OVER_HTTP.split(' ').any(|refused| refused == name)
}

/// Leaves of a step's replies only what HTTP shows.
pub(crate) fn reduce(step: &EpisodeStep, replies: &mut [Reply]) {
    if let (Mode::Multi { .. }, [queued @ .., last]) = (step.mode, &mut *replies) {
        queued.fill(null());
        // Over HTTP, this error also has the reason.
        if let Reply::Scalar('-', text) = last
            && text.starts_with("EXECABORT")
        {
            *text = "EXECABORT".into();
        }
    }
    replies.iter_mut().for_each(reduce_types);
}

fn reduce_types(reply: &mut Reply) {
    match reply {
        Reply::Scalar(marker @ '+', _) => *marker = '$',
        Reply::Scalar('_', _) => *reply = null(),
        Reply::Scalar(..) => {}
        Reply::Aggregate(_, items) => items.iter_mut().for_each(reduce_types),
    }
}

fn null() -> Reply {
    Reply::Scalar('_', String::new())
}

/// Executes a step. Returns a reply for each of its requests, as a Redis connection would.
pub(crate) fn execute(port: u16, step: &EpisodeStep) -> Result<Vec<Reply>> {
    let requests = step.requests();
    if let Mode::Multi { .. } = step.mode {
        let result = post(port, "/multi-exec", &json!(texts(&step.commands)?))?;
        let mut replies = vec![null(); requests.len() - 1];
        replies.push(reply(&result)?);
        return Ok(replies);
    }

    match &texts(&requests)?[..] {
        [only] => Ok(vec![reply(&post(port, "/", &json!(only))?)?]),
        all => Ok(reply(&post(port, "/pipeline", &json!(all))?)?.items().to_vec()),
    }
}

fn texts(commands: &[Command]) -> Result<Vec<Vec<String>>> {
    let text = |arg: &String| Ok(String::from_utf8(bytes(arg))?);
    commands.iter().map(|command| command.iter().map(text).collect()).collect()
}

fn post(port: u16, path: &str, body: &Json) -> Result<Json> {
    let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let body = body.to_string();
    let headers = format!("upstash-encoding: base64\r\ncontent-length: {}", body.len());
    socket.write_all(format!("POST {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())?;

    // The body follows an empty line, and ends with the connection.
    let mut response = BufReader::new(socket);
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        ensure!(response.read_line(&mut line)? > 0, "connection closed");
    }
    let mut body = Vec::new();
    response.read_to_end(&mut body)?;
    serde_json::from_slice(&body).context("the response")
}

fn reply(json: &Json) -> Result<Reply> {
    Ok(match json {
        Json::Null => null(),
        Json::Number(number) => Reply::Scalar(':', number.to_string()),
        Json::String(text) if text == "OK" => Reply::Scalar('$', text.clone()),
        Json::String(encoded) => Reply::Scalar('$', latin1(&BASE64_STANDARD.decode(encoded)?)),
        Json::Array(items) => {
            Reply::Aggregate('*', items.iter().map(reply).collect::<Result<_>>()?)
        }
        Json::Object(fields) => match (fields.get("result"), fields.get("error")) {
            (Some(result), None) => reply(result)?,
            (None, Some(Json::String(error))) => Reply::Scalar('-', latin1(error.as_bytes())),
            _ => bail!("invalid result: {json}"),
        },
        Json::Bool(_) => bail!("invalid result: {json}"),
    })
}
