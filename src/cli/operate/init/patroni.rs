//! `hactl init --from-patroni`: reads a running Patroni cluster.
//!
//! The members and the dynamic configuration come from the REST API, because `bootstrap.dcs` in
//! `patroni.yml` is stale after the first start. Paths and passwords are only in that file.

#[cfg(test)]
mod tests;
mod translate;

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::Value;

use crate::cutover::patroni_api::{ApiCredentials, PatroniApi, parse_url, read_yaml};
use crate::failure::Failure;

pub(super) use translate::{PASSWORD_FILE, PatroniCluster, PatroniMember};

#[derive(Debug, Clone, Args)]
pub(super) struct PatroniArgs {
    /// Take the nodes and options from the Patroni cluster with this REST API, such as
    /// `http://10.0.0.1:8008`. Without --node, the nodes are its hosts, as with --adopt
    #[arg(long, value_name = "URL", conflicts_with = "clients")]
    pub(super) from_patroni: Option<String>,
    /// A member's patroni.yml, for paths, the superuser's password and TLS. Repeat it for members
    /// that differ from the first
    #[arg(long, value_name = "FILE", requires = "from_patroni")]
    patroni_config: Vec<PathBuf>,
}

impl PatroniArgs {
    /// Reads and translates the Patroni cluster, if one was given.
    pub(super) async fn read(
        &self,
        data_dir: Option<&Path>,
    ) -> Result<Option<PatroniCluster>, Failure> {
        let Some(url) = &self.from_patroni else { return Ok(None) };
        let url = parse_url(url)?;
        let files = self.patroni_config.iter().map(|path| read_yaml(path));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let credentials = ApiCredentials::from_config(files.first().unwrap_or(&Value::Null), &url)?;
        let api = PatroniApi::new(&url, &credentials)?;
        let mut cluster = api.get(&url, "cluster").await?;
        // Older versions have the scope only there.
        if cluster["scope"].is_null() {
            cluster["scope"] = api.get(&url, "patroni").await?["patroni"]["scope"].clone();
        }
        let config = api.get(&url, "config").await?;
        let mut translated = translate::translate(&cluster, &config, &files, data_dir)?;
        translated.api_credentials = credentials;
        Ok(Some(translated))
    }
}
