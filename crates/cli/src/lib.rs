//! The commands of `sage` that are clients of a cluster, and the flags and output of all commands.
//!
//! This code waits for servers and for people, so it is built without optimization. An `async fn`
//! is compiled in the crate that polls it. So the public functions return boxed futures, and so do
//! those of other crates that must stay fast (`CONTRIBUTING.md`).

mod admin;
pub mod args;
pub mod command_line;
pub mod help;
pub mod hidden_arguments;
mod keys;
pub mod output;
pub mod progress;
mod signals;
pub mod transfer;

use std::process::ExitCode;

use clap::Subcommand;
use futures::future::BoxFuture;

pub use crate::admin::member::{Forecast, LeaderMove};
pub use crate::admin::ring::RingCommand;
use crate::admin::{cert, config, member, status, user};
use crate::keys::{bench, lock, read, write};
use crate::transfer::{import, migrate};

#[expect(missing_docs, reason = "clap would show them instead of the help of each command")]
#[derive(Subcommand, Debug)]
pub enum ClientCommand {
    Put(write::PutArgs),
    Get(read::GetArgs),
    Touch(write::TouchArgs),
    Incr(write::IncrArgs),
    Txn(write::TxnArgs),
    Batch(write::BatchArgs),
    Del(write::DelArgs),
    Scan(read::ScanKeysArgs),
    Watch(read::WatchArgs),
    Count(read::CountArgs),
    Lock(lock::LockArgs),
    Route(status::RouteArgs),
    Status(status::StatusArgs),
    Member(member::MemberArgs),
    Cluster(member::ClusterArgs),
    Import(import::ImportArgs),
    Migrate(migrate::MigrateArgs),
    Bench(Box<bench::BenchArgs>),
    Cert(cert::CertArgs),
    User(user::UserArgs),
    Config(config::ConfigArgs),
}

impl ClientCommand {
    /// Executes the command, and prints its result. `forecast` is the servers' rule for placement.
    pub fn run(self, forecast: Forecast) -> BoxFuture<'static, anyhow::Result<ExitCode>> {
        match self {
            Self::Put(args) => Box::pin(args.run()),
            Self::Get(args) => Box::pin(args.run()),
            Self::Touch(args) => Box::pin(args.run()),
            Self::Incr(args) => Box::pin(args.run()),
            Self::Txn(args) => Box::pin(args.run()),
            Self::Batch(args) => Box::pin(args.run()),
            Self::Del(args) => Box::pin(args.run()),
            Self::Scan(args) => Box::pin(args.run()),
            Self::Watch(args) => Box::pin(args.run()),
            Self::Count(args) => Box::pin(args.run()),
            Self::Lock(args) => Box::pin(args.run()),
            Self::Route(args) => Box::pin(args.run()),
            Self::Status(args) => Box::pin(args.run()),
            Self::Member(args) => Box::pin(args.run(forecast)),
            Self::Cluster(args) => Box::pin(args.run()),
            Self::Import(args) => Box::pin(args.run()),
            Self::Migrate(args) => Box::pin(args.run()),
            Self::Bench(args) => Box::pin(args.run()),
            Self::Cert(args) => Box::pin(async { args.run() }),
            Self::User(args) => Box::pin(args.run()),
            Self::Config(args) => Box::pin(args.run()),
        }
    }
}
