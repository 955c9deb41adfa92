//! The users of a cluster, and changes of them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The path of the users.
pub const PATH_USERS: &str = "/users";

/// All users.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct UsersBody {
    /// A line for each, as in Redis's `ACL LIST`.
    pub users: Vec<String>,
}

/// Changes that take effect together, or not at all.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserChangesBody {
    /// In order.
    pub changes: Vec<UserChange>,
}

/// Creates, changes or deletes a user.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserChange {
    /// The user's name.
    pub name: String,
    /// The rules of Redis's `ACL SETUSER`.
    #[serde(default)]
    pub rules: Vec<String>,
    /// Delete the user instead.
    #[serde(default)]
    pub delete: bool,
    /// Fail unless the user exists, or unless the user is new.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
}
