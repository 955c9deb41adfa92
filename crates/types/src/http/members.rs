//! Membership changes, and their progress.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http::status::{LoadStatus, Role};
use crate::ids::NodeId;
use crate::url::path_of;

/// What a shard waits for if a replica does not answer it.
pub const SILENT: &str = "does not respond";
/// In what a change waits for: the node has no replica of this shard. Its shards are others.
pub const NO_REPLICA: &str = "there is no such replica";

/// A change of the members of one shard. It can be asked for again at any time, and of another
/// leader: what is done already is not done twice.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a replica, removes one, or replaces one by another.
    Voters {
        /// The URL of the new voter.
        add: Option<String>,
        /// The URL of the voter that leaves.
        remove: Option<String>,
        /// Whether a member may leave although the shard does not survive another failure then.
        force: bool,
    },
    /// Makes the replica at this URL the leader.
    Lead(String),
    /// Finalizes an upgrade: lets the shard use the version of the protocol that all of its members
    /// support.
    Finalize,
}

impl MemberChange {
    /// The same change with other URLs.
    #[must_use]
    pub fn map(&self, url: impl Fn(&str) -> String) -> Self {
        match self {
            Self::Voters { add, remove, force } => Self::Voters {
                add: add.as_deref().map(&url),
                remove: remove.as_deref().map(&url),
                force: *force,
            },
            Self::Lead(leader) => Self::Lead(url(leader)),
            Self::Finalize => Self::Finalize,
        }
    }

    /// The same change with the URLs of replicas of one shard, whose members are at `members`. The
    /// URL of a node means its replica.
    #[must_use]
    pub fn within<'a>(&self, group: &str, members: impl IntoIterator<Item = &'a str>) -> Self {
        let is_node = |url: &str| path_of(url).is_empty();
        // Separate replicas have URLs like those of nodes.
        if members.into_iter().any(is_node) {
            return self.clone();
        }
        let replica = |node: &str| format!("{node}/shards/{group}");
        self.map(|url| if is_node(url) { replica(url) } else { url.to_owned() })
    }

    /// The URL of the replica that joins.
    pub fn joiner(&self) -> Option<&str> {
        match self {
            Self::Voters { add, .. } => add.as_deref(),
            Self::Lead(_) | Self::Finalize => None,
        }
    }

    /// The URL of a replica that should be a member already.
    pub fn member(&self) -> Option<&str> {
        match self {
            Self::Voters { remove, .. } => remove.as_deref(),
            Self::Lead(leader) => Some(leader),
            Self::Finalize => None,
        }
    }
}

/// The command line that adds the replica at `url` to the shard with this name.
pub fn add_command(url: &str, shard: Option<&str>) -> String {
    match shard {
        Some(shard) => format!("sage member add {url} --shard {shard}"),
        None => format!("sage member add {url}"),
    }
}

/// How far a change is in one shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupChange {
    /// The shard's name.
    pub group: String,
    /// What the shard waits for; absent once the change is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
}

/// Body of `POST /members` and `POST /time/step`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ChangeBody {
    /// Whether the change is complete. If not, send the request again.
    pub done: bool,
    /// How far the change is in each shard that it concerns.
    pub groups: Vec<GroupChange>,
}

/// One member of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberBody {
    /// The shard's name.
    pub group: String,
    /// The member's URL.
    pub url: String,
    /// Its identity; absent if it does not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Its role; absent if it does not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The zone of its machine (`--zone`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The version of its program; absent if it does not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The most that its state may lag behind, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// Its progress, while it receives or installs a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loading: Option<LoadStatus>,
    /// Why there is no response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<String>,
}

/// Body of `GET /members`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MembersBody {
    /// The members, sorted by shard and URL.
    pub members: Vec<MemberBody>,
}
