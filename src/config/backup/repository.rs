//! Settings of a backup repository, and the validation that needs no network access.

mod validate;

use std::fmt;
use std::path::{Component, Path, PathBuf};

use serde::Deserialize;

use crate::parse::section::Section;
pub use validate::is_container_endpoint;

/// The settings of one backup repository.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RepositoryConfig {
    /// `s3://BUCKET/PATH`, `gs://BUCKET/PATH`, `az://CONTAINER/PATH`, or an existing directory.
    pub address: String,
    /// URL of the object store, if it is not the cloud provider's default: `https://HOST:PORT`.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// S3: the ID of the access key. Azure: the storage account.
    pub account: Option<String>,
    /// S3: the secret access key. Google: the key of a service account, as JSON. Azure: an access
    /// key, or a SAS.
    pub secret: Option<String>,
    /// A file with the object store's secret, reread whenever the store rejects it. For S3 it may
    /// be in the format of `~/.aws/credentials`, with access key ID and session token.
    pub secret_file: Option<PathBuf>,
    /// The profile to use from a `secret_file` in the format of `~/.aws/credentials`.
    pub profile: Option<String>,
    /// The source of temporary credentials: `instance`, for S3 also `web_identity` or
    /// `container`, and for Azure `workload_identity`.
    pub credentials: Option<String>,
    /// The URL from which temporary credentials are fetched, if it is not the default.
    pub credentials_endpoint: Option<String>,
    /// ARN of the AWS role to assume with a web identity token.
    pub role_arn: Option<String>,
    /// Azure: the client ID of a workload identity or of a user-assigned managed identity.
    pub client_id: Option<String>,
    /// Azure: the tenant of a workload identity.
    pub tenant_id: Option<String>,
    /// A file with the identity token, or with the authorization token of a container endpoint.
    pub token_file: Option<PathBuf>,
    /// PEM file with CA certificates for the store, in addition to those that the system trusts.
    #[serde(alias = "ca_file")]
    pub authority_file: Option<PathBuf>,
    /// Allows `http://` to other machines. Anyone on the network path can then see object names and
    /// sizes, and delete objects.
    pub plain_http: bool,
    /// An HTTP proxy for requests to the object store: `http://HOST:PORT`.
    pub proxy: Option<String>,
    /// A file with `USER:PASSWORD` for the HTTP proxy in front of the object store.
    pub proxy_secret_file: Option<PathBuf>,
    /// S3: put the bucket into the host name instead of the path.
    pub virtual_hosted: bool,
    /// S3: the server-side encryption mode, `AES256`, `aws:kms` or `aws:kms:dsse`.
    pub server_side_encryption: Option<String>,
    /// S3: the KMS key for server-side encryption. Implies `aws:kms`.
    pub kms_key_id: Option<String>,
    /// The storage class (Azure: access tier) of new objects.
    pub storage_class: Option<String>,
    /// Whether objects are never deleted from this backup repository.
    pub append_only: bool,
}

impl fmt::Debug for RepositoryConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Place({})", self.address)
    }
}

/// The storage backend of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepositoryKind {
    Directory(PathBuf),
    /// Amazon S3 or a compatible store.
    S3,
    /// Google Cloud Storage.
    Google,
    /// Azure Blob Storage.
    Azure,
}

/// A parsed repository address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryAddress {
    pub kind: RepositoryKind,
    /// Bucket or container; empty for a directory.
    pub bucket: String,
    /// Prefix of all object names in the backup repository.
    pub path: String,
}

impl RepositoryConfig {
    /// Reads a `[[backup.repository]]` section. Secrets must be in separate files, because the
    /// configuration file is shown to people.
    pub(crate) fn read(s: &mut Section, base: &Path) -> Self {
        Self {
            address: s.required_text("address", "\"s3://BUCKET/PATH\"").unwrap_or_default(),
            endpoint: s.text("endpoint", "\"https://10.0.0.5:9000\""),
            region: s.text("region", "\"eu-central-1\""),
            account: s.text("account", "\"AKIA...\""),
            secret: None,
            secret_file: s.path("secret_file", "\"/etc/quorate/backup.secret\"", base),
            profile: s.text("profile", "\"backup\""),
            credentials: s.text("credentials", "\"instance\""),
            credentials_endpoint: s.text("credentials_endpoint", "\"https://sts.example.com\""),
            role_arn: s.text("role_arn", "\"arn:aws:iam::123456789012:role/backup\""),
            client_id: s.text("client_id", "\"00001111-aaaa-2222-bbbb-3333cccc4444\""),
            tenant_id: s.text("tenant_id", "\"aaaabbbb-0000-cccc-1111-dddd2222eeee\""),
            token_file: s.path("token_file", "\"/var/run/secrets/token\"", base),
            authority_file: s.path("ca_file", "\"/etc/quorate/store.crt\"", base),
            plain_http: s.flag("plain_http", false),
            proxy: s.text("proxy", "\"http://10.0.0.2:3128\""),
            proxy_secret_file: s.path("proxy_secret_file", "\"/etc/quorate/proxy.secret\"", base),
            virtual_hosted: s.flag("virtual_hosted", false),
            server_side_encryption: s.text("server_side_encryption", "\"aws:kms\""),
            kms_key_id: s.text("kms_key_id", "\"alias/backup\""),
            storage_class: s.text("storage_class", "\"STANDARD_IA\""),
            append_only: s.flag("append_only", false),
        }
    }

    /// Parses the address.
    ///
    /// # Errors
    /// It is not a valid repository address.
    pub fn parse_address(&self) -> Result<RepositoryAddress, String> {
        let invalid = |reason: &str| {
            let forms = "s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or the absolute path of \
                 a directory";
            format!("`address = \"{}\"` {reason}: use {forms}", self.address)
        };
        if self.address.starts_with('/') {
            let path = Path::new(&self.address);
            if path.components().any(|part| part == Component::ParentDir) {
                return Err(invalid("must not contain `..`"));
            }
            let directory = RepositoryKind::Directory(path.components().collect());
            return Ok(RepositoryAddress {
                kind: directory,
                bucket: String::new(),
                path: String::new(),
            });
        }
        let (scheme, rest) =
            self.address.split_once("://").ok_or_else(|| invalid("is not a repository address"))?;
        let kind = match scheme {
            "s3" => RepositoryKind::S3,
            "gs" => RepositoryKind::Google,
            "az" => RepositoryKind::Azure,
            _ => return Err(invalid("has an unknown URL scheme")),
        };
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        if bucket.is_empty() || !bucket.chars().all(is_allowed) {
            return Err(invalid("has no valid bucket name after `://`"));
        }
        let path = path.trim_end_matches('/');
        let part = |part: &str| !matches!(part, "" | "." | "..") && part.chars().all(is_allowed);
        if !path.is_empty() && !path.split('/').all(part) {
            return Err(invalid(
                "has an invalid path (only letters, digits, `-`, `.` and `_` are allowed)",
            ));
        }
        Ok(RepositoryAddress { kind, bucket: bucket.to_owned(), path: path.to_owned() })
    }

    /// Checks whether the repository is configured to use the machine's instance credentials.
    pub fn uses_instance_credentials(&self) -> bool {
        self.credentials.as_deref() == Some("instance")
    }

    /// Returns a problem if both repositories share a bucket or directory tree, and so would be
    /// lost together.
    fn overlap_with(&self, other: &Self) -> Option<String> {
        let (a, b) = (self.parse_address().ok()?, other.parse_address().ok()?);
        let same = match (&a.kind, &b.kind) {
            (RepositoryKind::Directory(a), RepositoryKind::Directory(b)) => {
                a.starts_with(b) || b.starts_with(a)
            }
            (a_kind, b_kind) => {
                let location = |p: &Self| {
                    let endpoint = p.endpoint.clone().unwrap_or_default().to_ascii_lowercase();
                    // Azure container names are scoped to a storage account.
                    let account = p.account.clone().filter(|_| *a_kind == RepositoryKind::Azure);
                    (endpoint.trim_end_matches('/').to_owned(), account)
                };
                a_kind == b_kind && a.bucket == b.bucket && location(self) == location(other)
            }
        };
        same.then(|| {
            format!(
                "repositories {} and {} share a bucket or directory and would be lost together: \
                 use a separate one, preferably in another region, or remove one repository",
                self.address, other.address
            )
        })
    }
}

/// Returns all problems with these repositories that can be found without contacting them. Each
/// names its repository and the fix.
pub fn problems(repositories: &[RepositoryConfig]) -> Vec<String> {
    let mut problems: Vec<_> = repositories.iter().flat_map(RepositoryConfig::problems).collect();
    for (at, repository) in repositories.iter().enumerate() {
        problems.extend(
            repositories[..at].iter().filter_map(|earlier| earlier.overlap_with(repository)),
        );
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn s3(address: &str) -> RepositoryConfig {
        let text = |text: &str| Some(text.to_owned());
        RepositoryConfig {
            address: address.to_owned(),
            account: text("a"),
            secret: text("s"),
            ..RepositoryConfig::default()
        }
    }

    fn directory(address: &str) -> RepositoryConfig {
        RepositoryConfig { address: address.to_owned(), ..RepositoryConfig::default() }
    }

    #[test]
    fn parses_repository_addresses() {
        let target = s3("s3://bucket/a/b/").parse_address().unwrap();
        assert_eq!(
            (target.kind, &*target.bucket, &*target.path),
            (RepositoryKind::S3, "bucket", "a/b")
        );
        assert_eq!(s3("gs://bucket").parse_address().unwrap().path, "");
        let slashes = directory("/a//b/").parse_address().unwrap();
        assert_eq!(slashes.kind, RepositoryKind::Directory(PathBuf::from("/a/b")));
        for invalid in [
            "",
            "backup",
            "s3:/a",
            "s3://",
            "s3:///a",
            "s3://a/../b",
            "s3://a//b",
            "ftp://a",
            "/a/../b",
        ] {
            let error = directory(invalid).parse_address().unwrap_err();
            assert!(error.contains("s3://BUCKET/PATH"), "{invalid}: {error}");
        }
    }

    #[test]
    fn invalid_options_are_reported_with_hints() {
        let set = |change: fn(&mut RepositoryConfig)| {
            let mut repository = s3("s3://b");
            change(&mut repository);
            problems(&[repository])
        };
        type Change = fn(&mut RepositoryConfig);
        let cases: &[(Change, &str)] = &[
            (|_| {}, ""),
            (|p| p.secret = None, "no credentials"),
            (|p| p.account = None, "`account` is missing"),
            (|p| p.credentials = Some("instance".into()), "remove one"),
            (|p| p.credentials = Some("env".into()), "\"web_identity\""),
            (
                |p| p.endpoint = Some("https://u:hunter2@store.example".into()),
                "contains credentials",
            ),
            (|p| p.endpoint = Some("https://store example".into()), "https://HOST"),
            (|p| p.endpoint = Some("https://store.example:99999".into()), "https://HOST"),
            (|p| p.region = Some("eu west".into()), "`region = "),
            (|p| p.proxy = Some("http://proxy.example:3128".into()), ""),
            (|p| p.proxy = Some("http://u:hunter2@proxy.example".into()), "`proxy_secret_file`"),
            (|p| p.proxy = Some("u:hunter2@proxy.example".into()), "`proxy_secret_file`"),
            (|p| p.proxy = Some("socks5://proxy.example".into()), "http://HOST:PORT"),
            (|p| p.proxy_secret_file = Some("/s".into()), "requires `proxy`"),
            (
                |p| {
                    (p.proxy, p.endpoint) =
                        (Some("http://p".into()), Some("http://localhost".into()))
                },
                "plain_http",
            ),
            (|p| p.profile = Some("p".into()), "requires `secret_file`"),
            (|p| p.role_arn = Some("r".into()), "web_identity"),
            (|p| p.token_file = Some("/t".into()), "web_identity"),
            (|p| (p.secret, p.credentials) = (None, Some("container".into())), ""),
            (|p| (p.secret, p.credentials) = (None, Some("web_identity".into())), ""),
            (
                |p| (p.address, p.credentials) = ("az://b".into(), Some("container".into())),
                "only for S3",
            ),
            (
                |p| {
                    (p.endpoint, p.credentials) =
                        (Some("https://s".into()), Some("web_identity".into()))
                },
                "`credentials_endpoint` is missing",
            ),
            (
                |p| {
                    (p.credentials_endpoint, p.credentials) =
                        (Some("http://s".into()), Some("web_identity".into()))
                },
                "not encrypted",
            ),
            (|p| p.virtual_hosted = true, ""),
            (
                |p| (p.virtual_hosted, p.endpoint) = (true, Some("https://10.0.0.1".into())),
                "host name",
            ),
            (|p| (p.virtual_hosted, p.address) = (true, "s3://a.b".into()), "dot"),
            (|p| p.server_side_encryption = Some("kms".into()), "\"aws:kms\""),
            (|p| p.kms_key_id = Some("alias/a".into()), ""),
            (|p| p.kms_key_id = Some("a\r\nb: c".into()), "`kms_key_id = "),
            (
                |p| {
                    (p.kms_key_id, p.server_side_encryption) =
                        (Some("k".into()), Some("AES256".into()))
                },
                "aws:kms",
            ),
            (|p| p.storage_class = Some("GLACIER_IR".into()), ""),
            (|p| p.storage_class = Some("GLACIER".into()), "archive class"),
            (|p| p.storage_class = Some("deep_archive".into()), "archive class"),
            (
                |p| (p.address, p.storage_class) = ("az://b".into(), Some("Archive".into())),
                "archive class",
            ),
            (
                |p| (p.address, p.kms_key_id) = ("az://b".into(), Some("k".into())),
                "`kms_key_id` does not apply",
            ),
            (|p| p.secret_file = Some("/s".into()), "remove one"),
            (|p| p.endpoint = Some("store.example".into()), "https://HOST"),
            (|p| p.endpoint = Some("http://store.example".into()), "plain_http"),
            (|p| p.endpoint = Some("http://127.0.0.1:9000".into()), ""),
            (|p| p.endpoint = Some("http://[::1]:9000/".into()), ""),
            (|p| p.address = "/backup".into(), "`account` does not apply"),
            (|p| p.address = "gs://b".into(), "`account` does not apply"),
        ];
        for (at, (change, expected)) in cases.iter().enumerate() {
            let found = set(*change);
            assert!(!found.concat().contains("hunter2"), "{found:?}");
            assert_eq!(found.is_empty(), expected.is_empty(), "{at}: {found:?}");
            assert!(
                expected.is_empty() || found.iter().any(|p| p.contains(expected)),
                "{at}: {found:?}"
            );
        }
    }

    #[test]
    fn repositories_must_not_overlap() {
        let overlap = |a: RepositoryConfig, b: RepositoryConfig| !problems(&[a, b]).is_empty();
        assert!(overlap(s3("s3://a/x"), s3("s3://a/y")));
        assert!(!overlap(s3("s3://a/x"), s3("s3://b/x")));
        let mut elsewhere = s3("s3://a/x");
        elsewhere.endpoint = Some("https://other.example".into());
        assert!(!overlap(s3("s3://a/x"), elsewhere));
        assert!(overlap(directory("/a/b"), directory("/a//b/")));
        assert!(overlap(directory("/a"), directory("/a/b")));
        assert!(!overlap(directory("/a"), directory("/ab")));
        assert!(!overlap(directory("/a"), s3("s3://a")));
    }
}
