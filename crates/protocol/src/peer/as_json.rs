//! A value as JSON text in the binary encoding, for serde's `with`.
//!
//! Unlike the binary encoding of a struct, this can get new fields at any time: an older process
//! ignores them, and a newer one uses the default of `#[serde(default)]` if they are missing.

use sagedb_types::http::ReplicaStatus;
use sagedb_types::http::ring::ShardingAdvice;
use sagedb_types::http::telemetry::TelemetryBody;
use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::peer::{Activity, Identity, Pong};

/// A type that is sent as JSON. Its decoder is large. The method is not generic, so the decoder is
/// compiled here, not in each crate that decodes a message.
pub(super) trait FromJson: Sized {
    fn from_json(text: &str) -> serde_json::Result<Self>;
}

macro_rules! from_json {
    ($($type:ty),*) => {
        $(impl FromJson for $type {
            fn from_json(text: &str) -> serde_json::Result<Self> {
                serde_json::from_str(text)
            }
        })*
    };
}

from_json!(Box<Identity>, Box<ReplicaStatus>, Box<TelemetryBody>, Pong);
from_json!(Box<Activity>, Box<ShardingAdvice>);

pub(super) fn serialize<T: Serialize, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    serde_json::to_string(value).map_err(S::Error::custom)?.serialize(to)
}

pub(super) fn deserialize<'de, T: FromJson, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    T::from_json(<&str>::deserialize(from)?).map_err(D::Error::custom)
}
