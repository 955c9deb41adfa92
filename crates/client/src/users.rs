//! Lists and changes the users of a cluster.

use reqwest::Method;
use sagedb_types::http::users::{PATH_USERS, UserChange, UsersBody};
use sagedb_types::value::Value;

use crate::{Client, ClientError, HttpRequest};

impl Client {
    /// All users, with the hashes of their passwords. Only administrators may call this.
    pub async fn users(&self) -> Result<UsersBody, ClientError> {
        self.send(HttpRequest::get(PATH_USERS, [])).await?.body()
    }

    /// Applies all changes or none, and returns the resulting users. It needs a coordinator.
    pub async fn change_users(&self, changes: &[UserChange]) -> Result<UsersBody, ClientError> {
        let body = serde_json::json!({ "changes": changes }).to_string();
        let request = HttpRequest {
            method: Method::POST,
            body: Some(Value::bytes(body)),
            ..HttpRequest::get(PATH_USERS, [])
        };
        self.send(request).await?.body()
    }
}
