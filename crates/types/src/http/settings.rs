//! The settings of a cluster, and changes of them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The path of the settings.
pub const PATH_SETTINGS: &str = "/settings";

/// All settings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SettingsBody {
    /// By name.
    pub settings: BTreeMap<String, SettingBody>,
}

/// One setting.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SettingBody {
    /// The effective value.
    pub value: String,
    /// Whether the cluster stores it. Otherwise it is that of a flag, or the default.
    pub stored: bool,
}

/// Changes that take effect together, or not at all.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingChanges {
    /// The new values by name. `null` removes a stored value, so that the flag applies again.
    pub changes: BTreeMap<String, Option<String>>,
}
