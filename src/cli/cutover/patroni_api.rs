//! A client of Patroni's REST API.

#[cfg(test)]
mod tests;

use std::path::Path;
use std::time::Duration;

use quorate_domain::spec::settings_catalog::parse_bool;
use quorate_host::fs;
use quorate_pgwire::tls::{crypto_provider, tls_config_builder};
use reqwest::{Client, Identity, Method, Url};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, RootCertStore};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::config::file;
use crate::failure::Failure;
use crate::render::output;

/// Name of the file with the [`ApiCredentials`], beside `hanode.toml`.
pub(crate) const CREDENTIALS_FILE: &str = "patroni-api.json";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 4 << 20;
pub(super) const ACCESS_HINT: &str = "\
Patroni must run there, and restapi.allowlist must admit this host; the file of --patroni-config \
needs its password, and for HTTPS a ctl.cacert with the CA or with every member's certificate";

/// The password and the certificates that `patronictl` would use.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct ApiCredentials {
    login: Option<(String, String)>,
    /// CA certificates in PEM format.
    authority: Option<String>,
    /// The client's certificate and key in PEM format.
    identity: Option<String>,
    /// `ctl.insecure`.
    #[serde(default)]
    is_insecure: bool,
}

impl std::fmt::Debug for ApiCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

impl ApiCredentials {
    /// Takes them from a `patroni.yml`, for the API at `url`.
    pub fn from_config(file: &Value, url: &Url) -> Result<Self, Failure> {
        let read = |key: &str| {
            let path = file.pointer(key)?.as_str().filter(|_| url.scheme() == "https")?;
            let content = fs::read_own_to_string(Path::new(path));
            Some(content.map_err(|e| Failure::Usage(format!("{path}: {e}"))))
        };
        let login = |section: &Value| match section["auth"].as_str().and_then(|a| a.split_once(':'))
        {
            Some((user, password)) => Some((user.to_owned(), password.to_owned())),
            None => text(&section["authentication"]["username"])
                .zip(text(&section["authentication"]["password"])),
        };
        let key = read("/ctl/keyfile").transpose()?.unwrap_or_default();
        Ok(Self {
            login: login(&file["ctl"]).or_else(|| login(&file["restapi"])),
            authority: read("/ctl/cacert").or_else(|| read("/restapi/cafile")).transpose()?,
            identity: read("/ctl/certfile").transpose()?.map(|chain| format!("{chain}\n{key}")),
            is_insecure: text(&file["ctl"]["insecure"]).and_then(|word| parse_bool(&word))
                == Some(true),
        })
    }

    /// Reads those that `hactl init` saved, if any.
    pub fn load(node_file: &Path) -> Result<Self, Failure> {
        let path = node_file.with_file_name(CREDENTIALS_FILE);
        match fs::read_own_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            text => serde_json::from_str(&text?)
                .map_err(|_| Failure::Usage(format!("{} is damaged", path.display()))),
        }
    }
}

pub(crate) struct PatroniApi {
    client: Client,
    login: Option<(String, String)>,
}

impl PatroniApi {
    /// Builds a client for `url` and the other members of its cluster.
    pub fn new(url: &Url, credentials: &ApiCredentials) -> Result<Self, Failure> {
        let ApiCredentials { login, authority, identity, is_insecure } = credentials.clone();
        let invalid = |e| tls_failure(causes(e));
        #[allow(deprecated, reason = "the other provider needs CMake and minutes of build")]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if it is already installed.
        _ = provider.install_default();
        let is_tls = url.scheme() == "https";
        let mut builder = Client::builder()
            .no_proxy()
            .https_only(is_tls)
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT);
        if !is_tls && authority.is_none() {
            // The system's CA certificates may be missing, so they are loaded only if needed.
            builder = builder.tls_certs_only([]);
        } else if is_insecure && identity.is_none() {
            output::note("warning: ctl.insecure is set, so Patroni's certificate is not verified")?;
            builder = builder.tls_danger_accept_invalid_certs(true);
        } else if let Some(authority) = authority {
            // With a client certificate, patronictl skips only the name.
            if is_insecure {
                output::note(
                    "warning: ctl.insecure is set, so Patroni's host name is not verified",
                )?;
            }
            let config = tls_config(&authority, identity.as_deref(), !is_insecure)?;
            builder = builder.tls_backend_preconfigured(config);
        } else if let Some(pem) = identity {
            builder = builder.identity(Identity::from_pem(pem.as_bytes()).map_err(invalid)?);
        }
        Ok(Self { client: builder.build().map_err(invalid)?, login })
    }

    pub async fn get(&self, base: &Url, endpoint: &str) -> Result<Value, Failure> {
        self.request(base, endpoint, None).await
    }

    /// Changes the dynamic configuration, and returns it once it is stored in the DCS.
    pub async fn patch_config(&self, base: &Url, patch: &Value) -> Result<Value, Failure> {
        self.request(base, "config", Some(patch)).await
    }

    async fn request(
        &self,
        base: &Url,
        endpoint: &str,
        patch: Option<&Value>,
    ) -> Result<Value, Failure> {
        let (method, verb) =
            if patch.is_some() { (Method::PATCH, "change") } else { (Method::GET, "read") };
        let failed = |why: String| {
            Failure::refused(
                format!(
                    "could not {verb} {}/{endpoint}: {why}",
                    base.origin().ascii_serialization()
                ),
                ACCESS_HINT,
            )
        };
        let url = base.join(endpoint).map_err(|e| failed(e.to_string()))?;
        let mut request = self.client.request(method, url);
        if let Some(patch) = patch {
            request = request.body(patch.to_string());
            if let Some((user, password)) = &self.login {
                request = request.basic_auth(user, Some(password));
            }
        }
        let mut response = request.send().await.map_err(|e| failed(causes(e)))?;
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
}

/// Trusts the certificates in `authority`, and those that they have issued.
fn tls_config(
    authority: &str,
    identity: Option<&str>,
    checks_name: bool,
) -> Result<ClientConfig, Failure> {
    let parse = |pem: &[u8]| CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    let trusted = parse(authority.as_bytes()).map_err(tls_failure)?;
    let mut roots = RootCertStore::empty();
    for certificate in &trusted {
        roots.add(certificate.clone()).map_err(tls_failure)?;
    }
    let algorithms = crypto_provider().signature_verification_algorithms.all;
    let builder = tls_config_builder(move |chain, name, now| {
        // `openssl req -x509` makes a CA certificate, which rustls rejects as a server's. A listed
        // certificate identifies the server itself, so its names and dates add nothing.
        if trusted.iter().any(|listed| listed[..] == chain.end_entity[..]) {
            return Ok(());
        }
        let (parsed, rest) = (ParsedCertificate::try_from(chain.end_entity)?, chain.intermediates);
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, rest, now, algorithms)?;
        if checks_name { verify_server_name(&parsed, name) } else { Ok(()) }
    })
    .map_err(tls_failure)?;
    let Some(pem) = identity.map(str::as_bytes) else { return Ok(builder.with_no_client_auth()) };
    let chain = parse(pem).map_err(tls_failure)?;
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(tls_failure)?;
    builder.with_client_auth_cert(chain, key).map_err(tls_failure)
}

fn tls_failure(why: impl std::fmt::Display) -> Failure {
    Failure::Usage(format!("could not set up TLS for Patroni: {why}"))
}

/// Accepts `HOST:PORT` and the URL of any endpoint.
pub(crate) fn parse_url(text: &str) -> Result<Url, Failure> {
    let scheme = if text.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{scheme}{text}")).ok();
    url.filter(|url| matches!(url.scheme(), "http" | "https")).ok_or_else(|| {
        Failure::Usage("--from-patroni: expected a URL such as http://10.0.0.1:8008".to_owned())
    })
}

pub(crate) fn read_yaml(path: &Path) -> Result<Value, Failure> {
    let invalid = |why: &dyn std::fmt::Display| {
        Failure::Usage(format!("--patroni-config: {}: {why}", path.display()))
    };
    let text = file::read(path)?;
    // Like Patroni, a JSON value keeps the last of duplicate keys. A YAML value would reject them.
    let unmerged: Value =
        serde_yaml_ng::from_str(text.trim_start_matches('\u{feff}')).map_err(|e| invalid(&e))?;
    let mut yaml = serde_yaml_ng::to_value(unmerged).map_err(|e| invalid(&e))?;
    yaml.apply_merge().map_err(|e| invalid(&e))?;
    let json = serde_json::to_value(yaml).map_err(|e| invalid(&e))?;
    match json["postgresql"].is_object() {
        true => Ok(json),
        false => Err(invalid(&"the file has no postgresql section")),
    }
}

/// Returns a scalar as text. YAML makes a number of a name or password that looks like one.
pub(crate) fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Reads a boolean tag as Patroni does: any text counts as true, even "false".
pub(crate) fn is_tag_set(value: &Value) -> bool {
    !value.is_null() && *value != false && *value != 0 && *value != ""
}

/// Checks whether Patroni never promotes a member. `nofailover` overrides `failover_priority`.
pub(crate) fn is_nofailover(tags: &Value) -> bool {
    let priority = text(&tags["failover_priority"]).and_then(|text| text.parse::<i64>().ok());
    match &tags["nofailover"] {
        Value::Null => priority.is_some_and(|priority| priority <= 0),
        explicit => is_tag_set(explicit),
    }
}

/// Returns the `maximum_lag_on_failover` of a dynamic configuration; `None` if it is negative or
/// not a plain integer.
pub(crate) fn max_lag_bytes(config: &Value) -> Option<u64> {
    const DEFAULT: u64 = 1 << 20;
    text(&config["maximum_lag_on_failover"]).map_or(Some(DEFAULT), |bytes| bytes.parse().ok())
}

/// Formats an error with its causes, and without the URL, which can contain a password.
fn causes(error: reqwest::Error) -> String {
    let error: &dyn std::error::Error = &error.without_url();
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
