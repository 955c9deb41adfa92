//! Clients that time out and resend, beside patient clients of the same nodes. Each has a key
//! of its own.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use checker::event::{Action, Event, Stage};
use checker::names::{COUNTER_PREFIX, RISING_PREFIX};
use checker::value::Value;
use rand::RngExt;
use redis::cmd;

use crate::client::{Discovery, Outcome, ResendingClient, Servers, Timing};
use crate::model::setup::Nemesis;
use crate::net::router::Host;
use crate::workload::actor::Actor;

/// A write that leaves its node just before the close may be late by its time in transit. So the
/// backoff outlasts that time. Together with the timeout, it is shorter than the queue of a full
/// link. Clients also keep changing nodes, or none would return to the one with the thin link.
const ON_THIN_LINKS: Timing = Timing {
    timeout: Duration::from_millis(1_500),
    backoff: Duration::from_millis(2_500),
    connection_age_max: Duration::from_secs(3),
};

/// Gives each node clients of all three kinds.
pub(super) fn equip(actor: &mut Actor, client: usize, servers: &Servers) -> Result<()> {
    let nodes = &servers.coordinators;
    let discovery = match client / nodes.len() % 3 {
        0 => Discovery::RoundRobin,
        1 => return actor.speak_redis(servers),
        _ => Discovery::Sentinel,
    };
    let source = Host::BoundClients.address();
    actor.resending = Some(ResendingClient::new(servers, client % nodes.len(), source, discovery));
    Ok(())
}

pub(super) async fn step(actor: &mut Actor) -> bool {
    let Some(mut client) = actor.resending.take() else {
        return increment(actor).await.stage == Stage::Ok;
    };
    let event = swap(actor, &mut client).await;
    actor.resending = Some(client);
    event.stage == Stage::Ok
}

/// All attempts are one operation, as the application sees it.
async fn swap(actor: &mut Actor, client: &mut ResendingClient) -> Event {
    let key = format!("{RISING_PREFIX}{}", actor.index()).into();
    let number = actor.next_number();
    let mut event = actor.invoke(client.server(), Action::Swap, &key, Value::Number(number));
    let recorder = &actor.recorder;
    let timing =
        || if recorder.is_active(Nemesis::ThinLinks) { ON_THIN_LINKS } else { Timing::GO_REDIS };

    // If a client abandons a write during an outage, its next one can reach a node first.
    let may_resend = actor.rng.random_bool(0.5);
    let reply = client.send(&format!("SET {key} {number} GET"), may_resend, timing).await;
    event.node = Arc::clone(&client.server().name);

    let previous = match reply {
        Ok(previous) => previous.unwrap_or_else(|| "0".into()),
        Err(outcome) => return actor.complete_unsuccessful(event, outcome),
    };
    let value = match previous.parse() {
        Ok(from) => Value::Cas { from, to: number },
        Err(_) => Value::Foreign(previous),
    };
    actor.complete(Event { stage: Stage::Ok, value, ..event })
}

async fn increment(actor: &mut Actor) -> Event {
    let key = format!("{COUNTER_PREFIX}{}", actor.index()).into();
    let (event, client) = actor.invoke_redis(Action::Increment, &key, Value::None);

    let outcome = match client.command(cmd("INCR").arg(&*key).take(), true).await {
        Ok(redis::Value::Int(count @ 1..)) => {
            let value = Value::Number(count.unsigned_abs());
            return actor.complete(Event { stage: Stage::Ok, value, ..event });
        }
        Ok(other) => Outcome::Invalid(format!("unexpected reply {other:?}")),
        Err(outcome) => outcome,
    };
    actor.complete_unsuccessful(event, outcome)
}
