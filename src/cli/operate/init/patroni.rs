//! `hactl init --from-patroni`: reads a running Patroni cluster.
//!
//! The members and the dynamic configuration come from the REST API, because `bootstrap.dcs` in
//! `patroni.yml` is stale after the first start. Paths and passwords are only in that file.

#[cfg(test)]
mod tests;
mod translate;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_host::fs;
use reqwest::{Certificate, Client, Identity, Url};
use serde_json::Value;

use crate::config::file;
use crate::failure::Failure;

pub(super) use translate::{PASSWORD_FILE, PatroniCluster, PatroniMember};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Clone, Args)]
pub(super) struct PatroniArgs {
    /// Take the nodes and options from the Patroni cluster with this REST API, such as
    /// `http://10.0.0.1:8008`. Implies --adopt
    #[arg(long, value_name = "URL", conflicts_with_all = ["nodes", "clients", "postgres_port"])]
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
        let client = client(&url, files.first().unwrap_or(&Value::Null))?;
        let mut cluster = get(&client, &url, "cluster").await?;
        // Older versions have the scope only there.
        if cluster["scope"].is_null() {
            cluster["scope"] = get(&client, &url, "patroni").await?["patroni"]["scope"].clone();
        }
        let config = get(&client, &url, "config").await?;
        translate::translate(&cluster, &config, &files, data_dir).map(Some)
    }
}

/// Accepts `HOST:PORT` and the URL of any endpoint.
fn parse_url(text: &str) -> Result<Url, Failure> {
    let scheme = if text.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{scheme}{text}")).ok();
    url.filter(|url| matches!(url.scheme(), "http" | "https")).ok_or_else(|| {
        Failure::Usage("--from-patroni: expected a URL such as http://10.0.0.1:8008".to_owned())
    })
}

fn read_yaml(path: &Path) -> Result<Value, Failure> {
    let invalid = |why: &dyn std::fmt::Display| {
        Failure::Usage(format!("--patroni-config: {}: {why}", path.display()))
    };
    let text = file::read(path)?;
    let mut yaml: serde_yaml_ng::Value =
        serde_yaml_ng::from_str(text.trim_start_matches('\u{feff}')).map_err(|e| invalid(&e))?;
    yaml.apply_merge().map_err(|e| invalid(&e))?;
    let json = serde_json::to_value(yaml).map_err(|e| invalid(&e))?;
    match json["postgresql"].is_object() {
        true => Ok(json),
        false => Err(invalid(&"the file has no postgresql section")),
    }
}

/// Builds a client with the certificates that `patronictl` would use.
fn client(url: &Url, file: &Value) -> Result<Client, Failure> {
    let is_tls = url.scheme() == "https";
    let read = |key: &str| {
        let path = file.pointer(key).and_then(Value::as_str).filter(|_| is_tls)?;
        Some(
            fs::read_own_to_string(Path::new(path))
                .map_err(|e| Failure::Usage(format!("{path}: {e}"))),
        )
    };
    let invalid = |e| Failure::Usage(format!("could not set up TLS for Patroni: {}", causes(e)));
    #[allow(deprecated, reason = "the other provider needs CMake and minutes of build")]
    let provider = rustls::crypto::ring::default_provider();
    // Fails only if it is already installed.
    _ = provider.install_default();
    let mut builder = Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(REQUEST_TIMEOUT);
    // The system's CA certificates may be missing, so they are loaded only if needed.
    let authority = read("/ctl/cacert").or_else(|| read("/restapi/cafile")).transpose()?;
    if authority.is_some() || !is_tls {
        let roots = Certificate::from_pem_bundle(authority.unwrap_or_default().as_bytes());
        builder = builder.tls_certs_only(roots.map_err(invalid)?);
    }
    if let Some(certificate) = read("/ctl/certfile").transpose()? {
        let key = read("/ctl/keyfile").transpose()?.unwrap_or_default();
        let identity = Identity::from_pem(format!("{certificate}\n{key}").as_bytes());
        builder = builder.identity(identity.map_err(invalid)?);
    }
    builder.build().map_err(invalid)
}

async fn get(client: &Client, base: &Url, endpoint: &str) -> Result<Value, Failure> {
    let failed = |why: String| {
        Failure::refused(
            format!("could not read {}/{endpoint}: {why}", base.origin().ascii_serialization()),
            "give restapi.connect_address of a running Patroni; for HTTPS, set ctl.cacert in the \
             file of --patroni-config",
        )
    };
    let url = base.join(endpoint).map_err(|e| failed(e.to_string()))?;
    let mut response = client.get(url).send().await.map_err(|e| failed(causes(e)))?;
    if !response.status().is_success() {
        return Err(failed(format!("status {}", response.status())));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|e| failed(causes(e)))? {
        body.extend_from_slice(&chunk);
        if body.len() > RESPONSE_BYTES_MAX {
            return Err(failed("the response is too large".to_owned()));
        }
    }
    let json = serde_json::from_slice(&body).ok().filter(Value::is_object);
    json.ok_or_else(|| failed("the response is not a JSON object".to_owned()))
}

/// Formats an error with its causes, and without the URL, which can contain a password.
fn causes(error: reqwest::Error) -> String {
    let error: &dyn std::error::Error = &error.without_url();
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
