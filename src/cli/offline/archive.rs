//! The flags with which servers, `sage archive` and `sage restore` name an archive.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use chrono::DateTime;
use clap::Args;
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::ids::ClusterId;
use sagedb_types::units::parse_duration;

use crate::archive::bucket::Bucket;
use crate::archive::catalog::Catalog;
use crate::archive::dates::SHARD_TIME;
use crate::archive::envelope::ArchiveKey;
use crate::archive::progress::ArchiveOptions;

const RETENTION_DEFAULT: &str = "7d";
const RETENTION_MIN: Duration = Duration::from_secs(4);

/// The flags of a server.
#[derive(Args, Debug)]
pub(crate) struct ArchivingArgs {
    /// Back up continuously to `s3://bucket/prefix`, or to a directory that all nodes share. S3
    /// uses the usual `AWS_` variables and roles. See `sage archive`
    #[arg(long, env = "SAGE_ARCHIVE", value_name = "URL|DIR", hide_env_values = true)]
    archive: Option<String>,
    /// For how long every point in time can be restored
    #[arg(long, env = "SAGE_ARCHIVE_RETENTION", value_name = "TIME", default_value = RETENTION_DEFAULT, value_parser = parse_duration)]
    archive_retention: Duration,
    #[command(flatten)]
    key: ArchiveKeyArgs,
}

#[derive(Args, Debug)]
pub(super) struct ArchiveKeyArgs {
    /// The file with the key that encrypts the archive, as from `openssl rand -hex 32`
    #[arg(long, env = "SAGE_ARCHIVE_KEY", value_name = "FILE")]
    archive_key: Option<PathBuf>,
}

impl ArchivingArgs {
    pub(crate) fn options(&self) -> anyhow::Result<Option<ArchiveOptions>> {
        let Some(location) = self.archive.as_deref().filter(|given| !given.is_empty()) else {
            ensure!(self.key.archive_key.is_none(), "--archive-key needs --archive");
            if self.archive_retention != parse_duration(RETENTION_DEFAULT)? {
                tracing::warn!("--archive-retention has no effect without --archive");
            }
            return Ok(None);
        };
        ensure!(
            self.archive_retention >= RETENTION_MIN,
            "--archive-retention must be at least {RETENTION_MIN:?}"
        );

        Ok(Some(ArchiveOptions {
            bucket: Bucket::for_server(location, self.key.read()?)?,
            location: location.to_owned(),
            retention: self.archive_retention,
        }))
    }
}

impl ArchiveKeyArgs {
    fn read(&self) -> anyhow::Result<Option<ArchiveKey>> {
        self.archive_key.as_deref().map(ArchiveKey::read).transpose()
    }

    /// The catalog of each cluster at a location, which may end with the id of one.
    pub(super) async fn catalogs(&self, location: &str) -> anyhow::Result<Vec<Catalog>> {
        let (parent, last) =
            location.trim_end_matches('/').rsplit_once('/').unwrap_or((".", location));
        let chosen = last.parse().ok().filter(|id: &ClusterId| id.to_string() == last);
        let bucket = Bucket::open(if chosen.is_some() { parent } else { location }, self.read()?)?;

        let mut catalogs = Vec::new();
        for cluster in bucket.clusters().await? {
            if chosen.is_none_or(|chosen| chosen == cluster) {
                catalogs.push(Catalog::load(bucket.of(cluster)).await?);
            }
        }
        ensure!(!catalogs.is_empty(), "{location} contains no archive");
        Ok(catalogs)
    }
}

/// The value of `--at`.
#[derive(Clone, Copy, Debug)]
pub(super) enum RestoreTime {
    /// By the wall clock.
    Date(TimestampMs),
    /// In the groups' time.
    Point(TimestampMs),
}

impl RestoreTime {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        match text.strip_suffix(SHARD_TIME) {
            Some(time) => parse_time(time).map(Self::Point),
            None => parse_time(text).map(Self::Date),
        }
    }
}

/// Parses RFC 3339, or a duration and `ago`.
fn parse_time(text: &str) -> anyhow::Result<TimestampMs> {
    if let Some(duration) = text.strip_suffix("ago") {
        let ago = parse_duration(duration.trim())?.as_millis().try_into()?;
        return Ok(SystemClock.now_ms().saturating_sub(ago));
    }

    let time = DateTime::parse_from_rfc3339(text)
        .ok()
        .and_then(|time| time.timestamp_millis().try_into().ok());
    time.context("write a time with its zone, such as 2027-01-31T09:30:00Z, or '10m ago'")
}
