//! Validates the options of one repository without contacting it.
//!
//! Each problem has the form `PROBLEM: FIX`. The configuration reader splits it at the last colon.

use std::net::IpAddr;

use super::{RepositoryAddress, RepositoryConfig, RepositoryKind};

/// The parts of an `http://` or `https://` URL that validation needs.
struct Url<'a> {
    is_tls: bool,
    host: &'a str,
    path: &'a str,
}

impl<'a> Url<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match authority.strip_prefix('[') {
            Some(v6) => v6.split_once(']').filter(|(ip, _)| ip.parse::<IpAddr>().is_ok())?,
            None => {
                let (host, port) =
                    authority.split_at(authority.find(':').unwrap_or(authority.len()));
                is_word(host, "-._").then_some((host, port))?
            }
        };
        let is_valid = matches!(scheme, "http" | "https")
            && (port.is_empty() || port.strip_prefix(':')?.parse::<u16>().is_ok())
            && (path.is_empty() || is_word(path, "-._~/%?=&:+"));
        is_valid.then_some(Self { is_tls: scheme == "https", host, path })
    }

    fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Whether this URL has the address of a cloud instance metadata service, which serves only
    /// this machine.
    fn is_metadata(&self) -> bool {
        match self.ip() {
            Some(IpAddr::V4(ip)) => ip.is_link_local(),
            Some(IpAddr::V6(ip)) => ip.segments()[..2] == [0xfd00, 0xec2],
            None => false,
        }
    }
}

/// Whether object store credentials may be fetched from this URL: it uses TLS, or is a loopback or
/// instance metadata address.
pub fn is_container_endpoint(url: &str) -> bool {
    Url::parse(url).is_some_and(|url| url.is_tls || url.is_loopback() || url.is_metadata())
}

/// Whether `text` is not empty and has only ASCII letters, digits and the characters in `others`.
fn is_word(text: &str, others: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

struct Validator<'a> {
    repository: &'a RepositoryConfig,
    target: RepositoryAddress,
    problems: Vec<String>,
}

impl RepositoryConfig {
    /// Returns all problems with this repository's own options.
    pub(super) fn problems(&self) -> Vec<String> {
        let target = match self.parse_address() {
            Ok(target) => target,
            Err(problem) => return vec![problem],
        };
        let mut validator = Validator { repository: self, target, problems: Vec::new() };
        validator.check_unused_options();
        if !matches!(validator.target.kind, RepositoryKind::Directory(_)) {
            validator.check_credentials();
            validator.check_network();
            validator.check_headers();
        }
        validator.problems
    }
}

impl<'a> Validator<'a> {
    fn refuse(&mut self, problem: &str) {
        self.problems.push(format!("repository {}: {problem}", self.repository.address));
    }

    fn refuse_if(&mut self, condition: bool, problem: &str) {
        if condition {
            self.refuse(problem);
        }
    }

    fn check_unused_options(&mut self) {
        let (p, kind) = (self.repository, &self.target.kind);
        let (s3, any_store) =
            (*kind == RepositoryKind::S3, !matches!(kind, RepositoryKind::Directory(_)));
        let azure = *kind == RepositoryKind::Azure;
        for (option, is_set, applies) in [
            ("endpoint", p.endpoint.is_some(), any_store),
            ("region", p.region.is_some(), s3),
            ("account", p.account.is_some(), s3 || azure),
            ("secret", p.secret.is_some(), any_store),
            ("secret_file", p.secret_file.is_some(), any_store),
            ("profile", p.profile.is_some(), s3),
            ("credentials", p.credentials.is_some(), any_store),
            ("credentials_endpoint", p.credentials_endpoint.is_some(), s3 || azure),
            ("role_arn", p.role_arn.is_some(), s3),
            ("token_file", p.token_file.is_some(), s3 || azure),
            ("client_id", p.client_id.is_some(), azure),
            ("tenant_id", p.tenant_id.is_some(), azure),
            ("ca_file", p.authority_file.is_some(), any_store),
            ("proxy", p.proxy.is_some(), any_store),
            ("proxy_secret_file", p.proxy_secret_file.is_some(), any_store),
            ("virtual_hosted", p.virtual_hosted, s3),
            ("server_side_encryption", p.server_side_encryption.is_some(), s3),
            ("kms_key_id", p.kms_key_id.is_some(), s3),
            ("storage_class", p.storage_class.is_some(), any_store),
        ] {
            self.refuse_if(
                is_set && !applies,
                &format!("`{option}` does not apply to this type of repository: remove it"),
            );
        }
    }

    fn check_credentials(&mut self) {
        let (p, is_s3) = (self.repository, self.target.kind == RepositoryKind::S3);
        let has_secret = p.secret.is_some() || p.secret_file.is_some();
        // An S3 access key ID may also be in the file.
        let needs_account = self.target.kind == RepositoryKind::Azure
            || is_s3 && p.credentials.is_none() && p.secret_file.is_none();
        self.refuse_if(
            needs_account && p.account.is_none(),
            "`account` is missing: set it to the S3 access key ID or the Azure storage account",
        );
        let source = p.credentials.as_deref();
        match source {
            None => self.refuse_if(
                !has_secret,
                "no credentials are configured: set `secret_file`, or `credentials = \
                 \"instance\"` to use the cloud instance's role",
            ),
            Some(source @ ("web_identity" | "container")) if !is_s3 => self.refuse(&format!(
                "`credentials = \"{source}\"` is only for S3: use \"instance\" or `secret_file`"
            )),
            Some("workload_identity") if self.target.kind != RepositoryKind::Azure => self.refuse(
                "`credentials = \"workload_identity\"` is only for Azure: use \"web_identity\" for \
                 S3, or \"instance\" for Google",
            ),
            Some(source @ ("instance" | "web_identity" | "container" | "workload_identity")) => {
                self.refuse_if(
                    has_secret,
                    &format!("both a secret and `credentials = \"{source}\"` are set: remove one"),
                )
            }
            Some(other) => self.refuse(&format!(
                "`credentials = {other:?}` is not valid: use \"instance\", \"web_identity\", \
                 \"container\" or \"workload_identity\", or set `secret_file` instead"
            )),
        }
        let is_web = source == Some("web_identity");
        let is_workload = source == Some("workload_identity");
        for (is_wrong, problem) in [
            (
                p.secret.is_some() && p.secret_file.is_some(),
                "both `secret` and `secret_file` are set: remove one",
            ),
            (
                p.profile.is_some() && p.secret_file.is_none(),
                "`profile` requires `secret_file`: set `secret_file`, or remove `profile`",
            ),
            (
                p.role_arn.is_some() && !is_web,
                "`role_arn` is unused: set `credentials = \"web_identity\"`, or remove it",
            ),
            (
                p.token_file.is_some() && !is_web && !is_workload && source != Some("container"),
                "`token_file` is unused: set `credentials` to \"web_identity\", \"container\" or \
                 \"workload_identity\", or remove it",
            ),
            (
                p.client_id.is_some() && source.is_none(),
                "`client_id` is unused: set `credentials`, or remove it",
            ),
            (
                p.tenant_id.is_some() && !is_workload,
                "`tenant_id` is unused: set `credentials = \"workload_identity\"`, or remove it",
            ),
            (
                p.credentials_endpoint.is_some() && source.is_none(),
                "`credentials_endpoint` is unused: set `credentials`, or remove it",
            ),
            // A token that is meant for another store must not be sent to Amazon by default.
            (
                is_web && p.endpoint.is_some() && p.credentials_endpoint.is_none(),
                "`credentials_endpoint` is missing: set it to the URL of the STS that belongs to `endpoint`",
            ),
        ] {
            self.refuse_if(is_wrong, problem);
        }
    }

    /// Parses an option that is a URL. A value that may hold a password is never repeated.
    fn url(&mut self, option: &str, value: Option<&'a str>, form: &str) -> Option<Url<'a>> {
        let value = value?;
        let url = Url::parse(value);
        if value.contains('@') {
            let file = if option == "proxy" { "proxy_secret_file" } else { "secret_file" };
            self.refuse(&format!(
                "`{option}` contains credentials: move them to the file named by `{file}`"
            ));
        } else if url.is_none() {
            self.refuse(&format!("`{option} = {value:?}` is not a valid URL: use {form}"));
        }
        url
    }

    fn check_network(&mut self) {
        let (p, https) = (self.repository, "https://HOST or https://HOST:PORT");
        let endpoint = self.url("endpoint", p.endpoint.as_deref(), https);
        let source = self.url("credentials_endpoint", p.credentials_endpoint.as_deref(), https);
        let proxy = self.url("proxy", p.proxy.as_deref(), "http://HOST:PORT");
        self.refuse_if(
            proxy.as_ref().is_some_and(|proxy| !proxy.path.is_empty()),
            "`proxy` must not have a path: use http://HOST:PORT",
        );
        self.refuse_if(
            p.proxy_secret_file.is_some() && p.proxy.is_none(),
            "`proxy_secret_file` requires `proxy`: set `proxy`, or remove `proxy_secret_file`",
        );
        let is_safe = |url: &Url<'_>| {
            url.is_tls || url.is_loopback() && proxy.as_ref().is_none_or(Url::is_loopback)
        };
        let is_azure = self.target.kind == RepositoryKind::Azure;
        let source_is_safe = |url: &Url<'_>| match p.credentials.as_deref() {
            Some("web_identity" | "workload_identity") => is_safe(url),
            // Azure's token requests bypass the proxy only for the metadata service.
            _ if is_azure => is_safe(url) || url.is_metadata(),
            _ => url.is_tls || url.is_loopback() || url.is_metadata(),
        };
        for (option, is_safe) in [
            ("endpoint", endpoint.as_ref().is_none_or(is_safe)),
            ("credentials_endpoint", source.as_ref().is_none_or(source_is_safe)),
        ] {
            let problem = format!(
                "`{option}` is not encrypted: use https://, or set `plain_http = true` if \
                     the network is trusted"
            );
            self.refuse_if(!is_safe && !p.plain_http, &problem);
        }
        self.refuse_if(
            p.virtual_hosted && endpoint.as_ref().is_some_and(|url| url.ip().is_some()),
            "`virtual_hosted` does not work with an IP address: use a host name in `endpoint`",
        );
        self.refuse_if(
            p.virtual_hosted && p.endpoint.is_none() && self.target.bucket.contains('.'),
            "Amazon's certificate does not cover a bucket name with a dot: remove `virtual_hosted`",
        );
    }

    /// Checks the repository options that are sent to the object store in HTTP request headers.
    fn check_headers(&mut self) {
        let p = self.repository;
        for (option, value, others) in [
            ("region", &p.region, "-_."),
            ("client_id", &p.client_id, "-"),
            ("tenant_id", &p.tenant_id, "-."),
            ("kms_key_id", &p.kms_key_id, "-_.:/"),
            ("storage_class", &p.storage_class, "-_"),
        ] {
            // Some stores have no regions, and accept an empty one.
            let is_valid =
                |value: &str| is_word(value, others) || option == "region" && value.is_empty();
            if let Some(value) = value.as_deref().filter(|value| !is_valid(value)) {
                self.refuse(&format!(
                    "`{option} = {value:?}` is not valid: use only letters, digits and `{others}`"
                ));
            }
        }
        match p.server_side_encryption.as_deref() {
            None | Some("aws:kms" | "aws:kms:dsse") => {}
            Some("AES256") => self.refuse_if(
                p.kms_key_id.is_some(),
                "\"AES256\" uses no KMS key: set `server_side_encryption = \"aws:kms\"`, or remove `kms_key_id`",
            ),
            Some(other) => self.refuse(&format!(
                "`server_side_encryption = {other:?}` is not valid: use \"AES256\", \"aws:kms\" \
                 or \"aws:kms:dsse\""
            )),
        }
        // Google's ARCHIVE class is read like any other.
        let is_offline = |class: &&str| {
            self.target.kind != RepositoryKind::Google
                && matches!(&*class.to_ascii_uppercase(), "GLACIER" | "DEEP_ARCHIVE" | "ARCHIVE")
        };
        if let Some(class) = p.storage_class.as_deref().filter(is_offline) {
            self.refuse(&format!(
                "`storage_class = {class:?}` is an archive class, whose objects cannot be read directly: \
                 use a class with immediate access"
            ));
        }
    }
}
