//! Lists and changes the settings of a cluster.

use reqwest::Method;
use sagedb_types::http::settings::{PATH_SETTINGS, SettingChanges, SettingsBody};
use sagedb_types::value::Value;

use crate::{Client, ClientError, HttpRequest};

impl Client {
    /// All cluster settings. It needs a coordinator.
    pub async fn settings(&self) -> Result<SettingsBody, ClientError> {
        self.send(HttpRequest::get(PATH_SETTINGS, [])).await?.body()
    }

    /// Applies all changes or none, and returns the resulting settings. Only administrators may
    /// call this.
    pub async fn change_settings(
        &self,
        changes: &SettingChanges,
    ) -> Result<SettingsBody, ClientError> {
        let body = Some(Value::bytes(serde_json::json!(changes).to_string()));
        let request =
            HttpRequest { method: Method::POST, body, ..HttpRequest::get(PATH_SETTINGS, []) };
        self.send(request).await?.body()
    }
}
