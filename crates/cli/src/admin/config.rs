//! `sage config`: the settings of a cluster.

use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Subcommand};
use sagedb_types::http::settings::{SettingBody, SettingChanges, SettingsBody};

use crate::args::RemoteArgs;
use crate::output::table;

/// Show and change the settings of all nodes, as Redis's CONFIG command does
///
/// The cluster stores them. A setting that is not stored has the value of its flag.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: make the cluster a cache, and keep its leaders in two zones
  sage config set maxmemory-policy allkeys-lru
  sage config set leader-zones eu-1a,eu-1b")]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Subcommand, Debug)]
enum ConfigCommand {
    /// List all settings and their effective values
    List(RemoteArgs),
    /// Print the effective value of a setting
    Get(SettingArgs),
    /// Store a setting. It overrides the flags of all nodes
    Set {
        #[command(flatten)]
        setting: SettingArgs,
        /// The value
        value: String,
    },
    /// Remove a stored setting, so that the flags apply again
    Unset(SettingArgs),
}

#[derive(Args, Debug)]
struct SettingArgs {
    /// The name of the setting
    name: String,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl ConfigArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            ConfigCommand::List(remote) => {
                remote.form.output.print(&remote.client()?.settings().await?, show)?;
            }
            ConfigCommand::Get(SettingArgs { name, remote }) => {
                let setting = remote.client()?.settings().await?.settings.remove(&name);
                let setting = setting
                    .with_context(|| format!("there is no setting {name}; see sage config list"))?;
                remote.form.output.print(&setting, |setting| setting.value.clone())?;
            }
            ConfigCommand::Set { setting, value } => setting.change(Some(value)).await?,
            ConfigCommand::Unset(setting) => setting.change(None).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl SettingArgs {
    async fn change(self, value: Option<String>) -> anyhow::Result<()> {
        let changes = SettingChanges { changes: [(self.name, value)].into() };
        let settings = self.remote.client()?.change_settings(&changes).await?;
        self.remote.form.output.print(&settings, show)
    }
}

fn show(body: &SettingsBody) -> String {
    let mut rows = vec![["SETTING", "VALUE", "FROM"].map(String::from).to_vec()];
    for (name, SettingBody { value, stored }) in &body.settings {
        let value = if value.is_empty() { "-" } else { value };
        let source = if *stored { "cluster" } else { "flag or default" };
        rows.push(vec![name.clone(), value.into(), source.into()]);
    }
    table(&rows)
}
