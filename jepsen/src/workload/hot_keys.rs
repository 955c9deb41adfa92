//! Impatient clients that all increment the same two counters in a cross-shard transaction. After a
//! timeout, a client closes its connection, and sends its next transaction to the next node.

use std::sync::Arc;
use std::time::Duration;

use checker::event::{Action, Event, Stage};
use checker::names::HOT_KEYS;
use checker::value::Value;

use crate::client::{Discovery, Outcome, ResendingClient, Servers, Timing};
use crate::net::router::Host;
use crate::workload::actor::Actor;

const TIMING: Timing = Timing { timeout: Duration::from_secs(3), ..Timing::GO_REDIS };

pub(super) fn equip(actor: &mut Actor, client: usize, servers: &Servers) {
    let nodes = &servers.coordinators;
    let first = client % nodes.len();
    let source = Host::BoundClients.address();
    actor.resending = Some(ResendingClient::new(servers, first, source, Discovery::RoundRobin));
}

pub(super) async fn step(actor: &mut Actor) -> bool {
    let mut client = actor.resending.take().expect("each client was equipped");
    // The history names both keys, so that both are read at the end.
    let key = HOT_KEYS[actor.index() as usize % HOT_KEYS.len()].into();
    let mut event = actor.invoke(client.server(), Action::Increment, &key, Value::None);
    let commands = format!("MULTI\r\nINCR {}\r\nINCR {}\r\nEXEC", HOT_KEYS[0], HOT_KEYS[1]);
    let reply = client.attempt(&commands, TIMING).await;
    event.node = Arc::clone(&client.server().name);
    actor.resending = Some(client);

    let reply = reply.map_err(|error| Outcome::Unknown(format!("the attempt failed: {error}")));
    let event = match reply.and_then(|counts| common_count(&counts)) {
        Ok(count) => {
            actor.complete(Event { stage: Stage::Ok, value: Value::Number(count), ..event })
        }
        Err(outcome) => actor.complete_unsuccessful(event, outcome),
    };
    event.stage == Stage::Ok
}

/// Transactions are atomic, so both counters have the same count.
fn common_count(reply: &[String]) -> Result<u64, Outcome> {
    let count = match reply {
        [first, second] if first == second => first.parse().ok(),
        _ => None,
    };
    count.ok_or_else(|| Outcome::Invalid(format!("unexpected counts {reply:?}")))
}
