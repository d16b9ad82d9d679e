//! Temporary S3 credentials: web identity (STS), container endpoints (ECS, EKS Pod Identity) and
//! EC2 instance metadata.
//!
//! Only the source that `credentials` names is asked. There is no fallback from one to another,
//! because that would silently give a pod the role of its node.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use quorate_config::repository::is_container_endpoint;
use quorate_host::fs;
use quorate_types::calendar::days_since_1970;
use quorate_types::lock::MutexExt;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE};
use reqwest::{Client, RequestBuilder, Url};

use super::http::ClientSettings;
use super::{OpenError, RepositoryConfig};
use crate::repositories::store_error::{between, root_cause};

/// Timeout for fetching temporary S3 credentials. It is shorter than that of the request waiting
/// for them, so that the error names their source.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Credentials are refreshed this long before they expire.
const REFRESH_MARGIN: Duration = Duration::from_secs(300);
/// Minimum time between refreshes while the cached credentials are still valid.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const ECS_ENDPOINT: &str = "http://169.254.170.2";
const EC2_ENDPOINT: &str = "http://169.254.169.254";

/// Credentials could not be obtained. Never contains a token or a key.
#[derive(Debug, thiserror::Error)]
#[error("could not get {kind} credentials from {endpoint}: {detail}")]
pub(crate) struct CredentialsError {
    kind: &'static str,
    endpoint: String,
    detail: String,
    /// Whether another attempt to fetch the credentials may succeed.
    pub is_transient: bool,
}

/// The authorization token of a container endpoint.
#[derive(Clone, PartialEq, Eq)]
enum ContainerToken {
    None,
    File(PathBuf),
    Value(String),
}

#[derive(Clone, PartialEq, Eq)]
enum Method {
    WebIdentity { role_arn: String, session_name: String, token_file: PathBuf },
    Container(ContainerToken),
    Instance,
}

/// The source of temporary credentials.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct CredentialSource {
    method: Method,
    endpoint: String,
}

impl CredentialSource {
    /// The source that the settings name, or `None` for static credentials. Options take precedence
    /// over the environment variables that ECS and EKS set.
    pub fn new(
        config: &RepositoryConfig,
        env: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, OpenError> {
        let env = |name: &str| env(name).filter(|value| !value.is_empty());
        let missing = |option, variable| OpenError::MissingOption { option, variable };
        let token_file =
            |variable| config.token_file.clone().or_else(|| env(variable).map(PathBuf::from));
        let endpoint = config.credentials_endpoint.clone();
        let (method, endpoint) = match config.credentials.as_deref() {
            None => return Ok(None),
            Some("web_identity") => {
                let role_arn = config.role_arn.clone().or_else(|| env("AWS_ROLE_ARN"));
                let variable = "AWS_WEB_IDENTITY_TOKEN_FILE";
                let method = Method::WebIdentity {
                    role_arn: role_arn.ok_or(missing("role_arn", "AWS_ROLE_ARN"))?,
                    session_name: env("AWS_ROLE_SESSION_NAME")
                        .unwrap_or_else(|| "quorate".to_owned()),
                    token_file: token_file(variable).ok_or(missing("token_file", variable))?,
                };
                (method, endpoint.unwrap_or_else(|| super::aws_endpoint("sts", config)))
            }
            Some("container") => {
                let relative = env("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
                let variable = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
                let endpoint = endpoint
                    .or_else(|| {
                        Some(format!("{ECS_ENDPOINT}/{}", relative?.trim_start_matches('/')))
                    })
                    .or_else(|| env(variable))
                    .ok_or(missing("credentials_endpoint", variable))?;
                if !config.plain_http && !is_container_endpoint(&endpoint) {
                    return Err(OpenError::ContainerEndpoint);
                }
                let token = token_file("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
                    .map(ContainerToken::File)
                    .or_else(|| {
                        env("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(ContainerToken::Value)
                    });
                (Method::Container(token.unwrap_or(ContainerToken::None)), endpoint)
            }
            Some(_) => (Method::Instance, endpoint.unwrap_or_else(|| EC2_ENDPOINT.to_owned())),
        };
        Ok(Some(Self { method, endpoint }))
    }

    fn error(&self, detail: impl Into<String>, is_transient: bool) -> CredentialsError {
        let kind = match self.method {
            Method::WebIdentity { .. } => "web identity",
            Method::Container(_) => "container",
            Method::Instance => "instance",
        };
        // The path of an ECS endpoint is a secret of the task.
        let endpoint = Url::parse(&self.endpoint).map(|url| url.origin().ascii_serialization());
        let endpoint = endpoint.unwrap_or_else(|_| "`credentials_endpoint`".to_owned());
        CredentialsError { kind, endpoint, detail: detail.into(), is_transient }
    }
}

#[derive(Clone)]
struct CachedCredentials {
    credential: Arc<AwsCredential>,
    expires: SystemTime,
    refresh_at: SystemTime,
}

/// Fetches credentials from a [`CredentialSource`] and caches them until shortly before they
/// expire.
pub(super) struct TemporaryCredentials {
    source: CredentialSource,
    client: Client,
    cached: Mutex<Option<CachedCredentials>>,
}

impl std::fmt::Debug for TemporaryCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Provider")
    }
}

impl TemporaryCredentials {
    pub fn new(source: CredentialSource, settings: &ClientSettings) -> Result<Self, OpenError> {
        let client = match source.method {
            Method::WebIdentity { .. } => settings.client(Some(&source.endpoint))?,
            // These endpoints belong to the machine.
            _ => settings.without_proxy().client(Some(&source.endpoint))?,
        };
        Ok(Self { source, client, cached: Mutex::default() })
    }

    async fn current(&self) -> Result<Arc<AwsCredential>, CredentialsError> {
        let cache = || self.cached.lock_unpoisoned();
        let now = SystemTime::now();
        let valid = match cache().as_mut().filter(|cached| now < cached.expires) {
            Some(cached) if now < cached.refresh_at => return Ok(cached.credential.clone()),
            Some(cached) => {
                // Concurrent requests keep using the old credentials while this one refreshes.
                cached.refresh_at = now + REFRESH_INTERVAL;
                Some(cached.credential.clone())
            }
            None => None,
        };
        match self.fetch().await {
            Ok((credential, expires)) => {
                let refresh_at = (expires - REFRESH_MARGIN).max(now + REFRESH_INTERVAL);
                let credential = Arc::new(credential);
                *cache() =
                    Some(CachedCredentials { credential: credential.clone(), expires, refresh_at });
                Ok(credential)
            }
            Err(error) => valid.ok_or(error),
        }
    }

    async fn fetch(&self) -> Result<(AwsCredential, SystemTime), CredentialsError> {
        let endpoint = &self.source.endpoint;
        let parsed = match &self.source.method {
            Method::WebIdentity { role_arn, session_name, token_file } => {
                let token = self.read_token(token_file).await?;
                // In the body, because proxies and servers log URLs.
                let form = form(&[
                    ("Action", "AssumeRoleWithWebIdentity"),
                    ("Version", "2011-06-15"),
                    ("RoleArn", role_arn),
                    ("RoleSessionName", session_name),
                    ("WebIdentityToken", &token),
                ]);
                let request = self.client.post(endpoint).body(form);
                let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
                let xml = self.send(request).await?;
                parse("SessionToken", |name| {
                    between(&xml, &format!("<{name}>"), "<").map(|value| value.trim().to_owned())
                })
            }
            Method::Container(token) => {
                let request = self.client.get(endpoint);
                let request = match token {
                    ContainerToken::None => request,
                    ContainerToken::File(path) => {
                        request.header(AUTHORIZATION, self.read_token(path).await?)
                    }
                    ContainerToken::Value(token) => request.header(AUTHORIZATION, token),
                };
                parse_json(&self.send(request).await?)
            }
            Method::Instance => {
                let base = format!("{}/latest", endpoint.trim_end_matches('/'));
                let request = self.client.put(format!("{base}/api/token")).body("");
                let request = request.header("x-aws-ec2-metadata-token-ttl-seconds", "600");
                let token = self.send(request).await?;
                let get = |role: &str| {
                    let url = format!("{base}/meta-data/iam/security-credentials/{role}");
                    self.client.get(url).header("x-aws-ec2-metadata-token", token.trim())
                };
                let role = self.send(get("")).await?;
                parse_json(&self.send(get(role.trim())).await?)
            }
        };
        parsed.ok_or_else(|| self.source.error("the response contains no credentials", false))
    }

    /// Reads the token file for requesting S3 credentials. It is read for every refresh, because
    /// Kubernetes rotates it.
    async fn read_token(&self, path: &Path) -> Result<String, CredentialsError> {
        let token = fs::nonblocking::read_own_to_string(path).await.map_err(|error| {
            self.source
                .error(format!("could not read token file {}: {error}", path.display()), false)
        })?;
        Ok(token.trim().to_owned())
    }

    async fn send(&self, request: RequestBuilder) -> Result<String, CredentialsError> {
        let failed = |error: reqwest::Error| {
            self.source.error(root_cause(&error.without_url()).to_string(), true)
        };
        let response = request.timeout(REQUEST_TIMEOUT).send().await.map_err(failed)?;
        let status = response.status();
        let body = response.bytes().await.map_err(failed)?;
        let body = String::from_utf8_lossy(&body).into_owned();
        if status.is_success() {
            return Ok(body);
        }
        // The message is left out, because some servers quote the token in it.
        let code = between(&body, "<Code>", "</Code>").unwrap_or_default();
        let is_transient = status.is_server_error()
            || status.as_u16() == 429
            || matches!(code, "Throttling" | "IDPCommunicationError");
        Err(self.source.error(format!("{status} {code}").trim_end(), is_transient))
    }
}

impl CredentialProvider for TemporaryCredentials {
    type Credential = AwsCredential;

    fn get_credential<'a, 'f>(&'a self) -> BoxFuture<'f, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let credential = self.current().await;
            credential
                .map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })
        })
    }
}

fn form(pairs: &[(&str, &str)]) -> String {
    let url = Url::parse_with_params("form:", pairs).expect("the base is a URL");
    url.query().unwrap_or_default().to_owned()
}

fn parse_json(text: &str) -> Option<(AwsCredential, SystemTime)> {
    let json: serde_json::Value = serde_json::from_str(text).ok()?;
    parse("Token", |name| json[name].as_str().map(str::to_owned))
}

fn parse(
    token_field: &str,
    field: impl Fn(&str) -> Option<String>,
) -> Option<(AwsCredential, SystemTime)> {
    // These become header values, and the signer panics on anything else.
    let printable = |name| field(name).filter(|value| value.bytes().all(|b| b.is_ascii_graphic()));
    let credential = AwsCredential {
        key_id: printable("AccessKeyId")?,
        secret_key: field("SecretAccessKey")?,
        token: Some(printable(token_field)?),
    };
    Some((credential, parse_rfc3339(&field("Expiration")?)?))
}

/// Parses `2026-12-24T04:15:00[.FRACTION](Z|+HH:MM)`, to the second.
fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    let number = |text: &str, from, to| text.get(from..to)?.parse::<u16>().ok().map(i64::from);
    let part = |from, to| number(text, from, to);
    let zone = text.get(19..)?.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
    let offset = || Some(number(zone, 1, 3)? * 3600 + number(zone, 4, 6)? * 60);
    let offset = match zone.chars().next()? {
        'Z' => 0,
        '+' => offset()?,
        '-' => -offset()?,
        _ => return None,
    };
    let days = days_since_1970(part(0, 4)?, part(5, 7)?, part(8, 10)?);
    let seconds =
        days * 86_400 + part(11, 13)? * 3600 + part(14, 16)? * 60 + part(17, 19)? - offset;
    Some(UNIX_EPOCH + Duration::from_secs(seconds.try_into().ok()?))
}

// These tests only resolve settings. They create no client, so they cannot reach the default
// addresses.
#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(credentials: &str, env: &[(&str, &str)]) -> Result<CredentialSource, String> {
        let config = RepositoryConfig {
            credentials: Some(credentials.to_owned()),
            region: Some("eu-west-1".to_owned()),
            ..RepositoryConfig::default()
        };
        let env = |name: &str| Some(env.iter().find(|(key, _)| *key == name)?.1.to_owned());
        CredentialSource::new(&config, env).map(Option::unwrap).map_err(|error| error.to_string())
    }

    #[test]
    fn the_variables_of_ecs_and_eks_are_understood() {
        let irsa = [("AWS_ROLE_ARN", "arn:role"), ("AWS_WEB_IDENTITY_TOKEN_FILE", "/token")];
        let source = resolve("web_identity", &irsa).unwrap();
        assert_eq!(source.endpoint, "https://sts.eu-west-1.amazonaws.com");
        assert!(
            matches!(source.method, Method::WebIdentity { role_arn, .. } if role_arn == "arn:role")
        );

        let ecs = resolve("container", &[("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/task")])
            .unwrap();
        assert_eq!(ecs.endpoint, format!("{ECS_ENDPOINT}/v2/task"));
        assert!(!ecs.error("", true).to_string().contains("task"));

        let pod = [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://169.254.170.23/v1/credentials"),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "/token"),
        ];
        let source = resolve("container", &pod).unwrap();
        assert_eq!(source.endpoint, pod[0].1);
        assert!(source.method == Method::Container(ContainerToken::File("/token".into())));
    }

    #[test]
    fn an_incomplete_source_is_refused_and_no_other_is_used() {
        let refusal = |credentials, env| resolve(credentials, env).err().unwrap();
        assert!(refusal("web_identity", &[]).contains("`role_arn`"));
        assert!(refusal("web_identity", &[("AWS_ROLE_ARN", "r")]).contains("`token_file`"));
        assert!(refusal("container", &[]).contains("`credentials_endpoint`"));
        let remote = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://host.example/")];
        assert!(refusal("container", &remote).contains("not encrypted"));
    }

    #[test]
    fn expiration_times_are_parsed() {
        let time = Some(UNIX_EPOCH + Duration::from_secs(86_400 + 3723));
        for text in
            ["1970-01-02T01:02:03Z", "1970-01-02T01:02:03.123Z", "1970-01-02T03:32:03+02:30"]
        {
            assert_eq!(parse_rfc3339(text), time, "{text}");
        }
        for text in ["", "tomorrow", "1970-01-02T01:02:03", "1970-01-02T01:02:0é"] {
            assert_eq!(parse_rfc3339(text), None, "{text}");
        }
    }
}
