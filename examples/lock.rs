//! A lock with a fencing token. `docs/recipes/locks.md` explains it.
//!
//! The lock is a key that expires, and that a client can only put if it is absent. Its version
//! increases from holder to holder, so the protected resource can refuse a former holder. To run
//! it: `sage dev`, then `cargo run --example lock`.

use std::time::Duration;

use sagedb_client::types::item::Version;
use sagedb_client::types::key::Key;
use sagedb_client::types::kv::txn::{Compare, Op, Predicate};
use sagedb_client::types::kv::write::{Condition, Lifetime, Write};
use sagedb_client::types::kv::write_id::IdempotencyKey;
use sagedb_client::types::value::Value;
use sagedb_client::{Client, ClientError, WriteOptions};

/// A lock that was acquired. It may have expired since, so the resource has to check the token.
#[derive(Debug)]
pub(crate) struct Lock {
    key: Key,
    /// The fencing token. It is greater than that of every earlier holder.
    pub(crate) token: Version,
}

impl Lock {
    /// Acquires the lock for `ttl`, or returns `None` if another client holds it. `attempt` must be
    /// unique. It makes the request idempotent, also at another server.
    pub(crate) async fn acquire(
        client: &Client,
        key: Key,
        ttl: Duration,
        attempt: IdempotencyKey,
    ) -> Result<Option<Self>, ClientError> {
        let value = Value::text(attempt.as_str());
        let options = WriteOptions {
            condition: Some(Condition::Absent),
            idempotency_key: Some(attempt),
            ttl: Some(ttl),
        };
        match client.put_with(key.as_str(), value, &options).await {
            Ok(written) => Ok(Some(Self { key, token: written.version })),
            Err(error) if is_refused(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Extends the lock to `ttl` from now. Returns `false` if it was lost.
    pub(crate) async fn renew(&self, client: &Client, ttl: Duration) -> Result<bool, ClientError> {
        held(client.touch(self.key.as_str(), Some(ttl), &self.as_holder()).await)
    }

    /// Releases the lock. Returns `false` if it was already lost.
    pub(crate) async fn release(self, client: &Client) -> Result<bool, ClientError> {
        held(client.delete_with(self.key.as_str(), &self.as_holder()).await)
    }

    /// Writes a key, but only while the lock is held. Otherwise returns `false` and changes
    /// nothing.
    pub(crate) async fn write(
        &self,
        client: &Client,
        key: Key,
        value: Value,
    ) -> Result<bool, ClientError> {
        let held = Compare { key: self.key.clone(), predicate: Predicate::Version(self.token) };
        let put = Op::write(key, Write::Put { value, lifetime: Lifetime::Forever });
        Ok(client.txn((&[held], &[put], &[]), None).await?.succeeded)
    }

    fn as_holder(&self) -> WriteOptions {
        let condition = Some(Condition::Version(vec![self.token]));
        WriteOptions { condition, ..WriteOptions::default() }
    }
}

/// Whether a write succeeded that requires the lock.
fn held<T>(written: Result<T, ClientError>) -> Result<bool, ClientError> {
    match written {
        Ok(_) => Ok(true),
        Err(error) if is_refused(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

fn is_refused(error: &ClientError) -> bool {
    matches!(error, ClientError::Api { code, .. } if code == "version_mismatch")
}

/// A resource outside the cluster that the lock protects, such as a file store or another database.
#[derive(Debug, Default)]
pub(crate) struct Archive {
    greatest: Version,
    pub(crate) text: String,
}

impl Archive {
    /// Accepts a write unless a greater token has been seen. The check and the write must be
    /// atomic; here `&mut` ensures that.
    pub(crate) fn write(&mut self, token: Version, text: &str) -> bool {
        if token < self.greatest {
            return false;
        }
        self.greatest = token;
        text.clone_into(&mut self.text);
        true
    }
}

/// Two holders, and the first one comes back too late.
pub(crate) async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let lock = || Key::new("{example}lock");
    let report = Key::new("{example}report")?;
    let ttl = Duration::from_secs(30);
    let mut archive = Archive::default();

    // Names must be unique, even across runs.
    let run: u64 = rand::random();
    let attempt = |name: &str| IdempotencyKey::new(&format!("{name}-{run:x}"));
    let first =
        Lock::acquire(client, lock()?, ttl, attempt("ann-1")?).await?.ok_or("it is held")?;
    let refused = Lock::acquire(client, lock()?, ttl, attempt("bob-1")?).await?;
    assert!(refused.is_none(), "Ann holds it");
    assert!(first.renew(client, ttl).await?);
    assert!(first.write(client, report.clone(), Value::text("by Ann")).await?);
    assert!(archive.write(first.token, "by Ann"));

    // As if the lock had expired while Ann was away.
    client.delete(first.key.as_str()).await?;
    let second = Lock::acquire(client, lock()?, ttl, attempt("bob-2")?).await?.ok_or("held")?;
    assert!(second.token > first.token);
    assert!(second.write(client, report.clone(), Value::text("by Bob")).await?);
    assert!(archive.write(second.token, "by Bob"));

    // Ann has not noticed.
    assert!(!first.write(client, report.clone(), Value::text("late")).await?);
    assert!(!archive.write(first.token, "late"));
    assert!(!first.renew(client, ttl).await? && !first.release(client).await?);

    let written = client.get(report.as_str()).await?.ok_or("no report")?;
    assert_eq!((written.value, archive.text.as_str()), (Value::text("by Bob"), "by Bob"));
    assert!(second.release(client).await?);
    client.delete(report.as_str()).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("SAGE_URL").unwrap_or_else(|_| "http://127.0.0.1:4000".into());
    run(&Client::new([url])?).await
}
