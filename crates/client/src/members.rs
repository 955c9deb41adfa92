//! Lists and changes the members of groups, and the groups of the ring.

use reqwest::Method;
use sagedb_types::value::Value;

use crate::{Client, ClientError, HttpRequest};
use sagedb_types::http::members::{ChangeBody, MemberBody, MemberChange, MembersBody};
use sagedb_types::http::replace::{PATH_REPLACE, ReplaceBody, ReplaceRequest};
use sagedb_types::http::ring::{RingBody, RingChange};
use sagedb_types::http::{PATH_MEMBERS, PATH_RING, PATH_STEP_TIME};

impl Client {
    /// The members of all shards; those of one shard if the server is a replica.
    pub async fn members(&self) -> Result<Vec<MemberBody>, ClientError> {
        let body = self.send(HttpRequest::get(PATH_MEMBERS, [])).await?.body::<MembersBody>();
        body.map(|body| body.members)
    }

    /// Executes the next step of a membership change. Repeat it until [`ChangeBody::done`]. The URL
    /// of a node means its replica in each shard, unless `group` names one.
    pub async fn change_members(
        &self,
        change: &MemberChange,
        group: Option<&str>,
    ) -> Result<ChangeBody, ClientError> {
        let mut request = HttpRequest::get(PATH_MEMBERS, []);
        request.method = Method::POST;
        let mut set = |name, value: Option<&String>| {
            request.query.extend(value.map(|value| (name, value.clone())));
        };

        match change {
            MemberChange::Voters { add, remove, force } => {
                set("add", add.as_ref());
                set("remove", remove.as_ref());
                set("force", force.then(|| "true".to_owned()).as_ref());
            }
            MemberChange::Lead(leader) => set("lead", Some(leader)),
            MemberChange::Finalize => set("finalize", Some(&"true".to_owned())),
        }
        set("group", group.map(str::to_owned).as_ref());
        self.send(request).await?.body()
    }

    /// Steps the time of each shard that is behind the clocks of its machines. Keys whose expiry
    /// the step passes expire at once. Repeat it until [`ChangeBody::done`].
    pub async fn step_time(&self) -> Result<ChangeBody, ClientError> {
        let request = HttpRequest::get(PATH_STEP_TIME, []);
        self.send(HttpRequest { method: Method::POST, ..request }).await?.body()
    }

    /// The shards of the ring, and keys that move between them.
    pub async fn ring(&self) -> Result<RingBody, ClientError> {
        self.send(HttpRequest::get(PATH_RING, [])).await?.body()
    }

    /// Changes the shards that the ring should have. Rebalancing is automatic: [`Self::ring`] shows
    /// its progress.
    pub async fn change_ring(&self, change: &RingChange) -> Result<RingBody, ClientError> {
        let query = match change {
            RingChange::Add { urls, .. } => ("add", urls.join(",")),
            RingChange::Remove(name) => ("remove", name.clone()),
            RingChange::UseSlots => ("partitioner", "slots".into()),
            RingChange::Colocate(rule) => ("colocate", rule.to_string()),
            RingChange::Uncolocate(rule) => ("uncolocate", rule.to_string()),
        };
        let request = if matches!(change, RingChange::Add { force: true, .. }) {
            HttpRequest::get(PATH_RING, [(query.0, &query.1), ("force", "true")])
        } else {
            HttpRequest::get(PATH_RING, [(query.0, &query.1)])
        };
        self.send(HttpRequest { method: Method::POST, ..request }).await?.body()
    }

    /// Takes one step in replacing lost shards, for `sage ring replace`.
    pub async fn replace_shards(&self, step: &ReplaceRequest) -> Result<ReplaceBody, ClientError> {
        let body = Some(Value::bytes(serde_json::json!(step).to_string()));
        let request =
            HttpRequest { method: Method::POST, body, ..HttpRequest::get(PATH_REPLACE, []) };
        self.send(request).await?.body()
    }
}
