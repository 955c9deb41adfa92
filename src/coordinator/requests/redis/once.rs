//! Executes a unit with an idempotency key, so that it takes effect once.
//!
//! The group of the unit's first declared key remembers the reply, and hands it over if that key
//! moves. So every attempt must ask that group: it either executes the whole unit, or decides the
//! unit's cross-shard transaction.
//!
//! The group keeps no copy of a pop for redelivery. A retry gets the remembered elements, which
//! would be delivered twice if they also returned to their list.

use std::sync::Arc;

use keyspace::redis::error::{Abort, CommandError};
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::cross_shard::TxnKey;
use sagedb_protocol::kv::WriteRequest;
use sagedb_protocol::output::Output;
use sagedb_protocol::redis::{Pipeline, Unit, UnitResult};
use sagedb_protocol::versions::KEYED_UNITS;
use sagedb_types::kv::write_id::WriteId;

use super::merging::Purpose;
use super::{Router, reply_lost, results_of};
use crate::backend::Origin;
use crate::coordinator::ring_snapshot::RingSnapshot;

impl Router {
    pub(super) async fn once(
        &self,
        ring: &RingSnapshot,
        origin: Origin<'_>,
        id: &TxnKey,
        unit: &Unit,
    ) -> UnitResult {
        if ring.level() < KEYED_UNITS {
            let text = "Idempotency-Key needs a newer protocol; run `sage cluster finalize`";
            return Err(CommandError::error(text));
        }
        let keys = unit.keys();
        let Some(first) = keys.first() else {
            return Err(CommandError::error("Idempotency-Key needs a command with a valid key"));
        };

        if keys.iter().all(|key| ring.owner(key).id == ring.owner(first).id) {
            let pipeline = Pipeline {
                client: Arc::clone(origin.client),
                route: first.clone(),
                units: vec![unit.clone()],
                only_reads: false,
                connections: 1,
            };
            let request = WriteRequest {
                write: ClientWrite::Redis(Arc::new(pipeline)),
                write_id: Some(WriteId::Unit { key: id.key.clone(), hash: id.hash }),
            };

            match self.dispatcher.write(&request, origin.deadline).await?.output {
                Output::Aborted(abort)
                    if matches!(*abort, Abort::Foreign(_) | Abort::ForeignSpan(_)) => {}
                output => {
                    self.dispatcher.requests.count_single(1, 1);
                    return results_of(output).pop().unwrap_or_else(|| Err(reply_lost()));
                }
            }
        }

        self.dispatcher.requests.count_cross_shard_write(keys.iter());
        let purpose = Purpose::Once(id.clone());
        let (mut results, _) =
            self.merger.execute(origin.client, vec![unit.clone()], purpose, origin.deadline).await;
        results.pop().unwrap_or_else(|| Err(reply_lost()))
    }
}
