//! The backup repository of `hactl init`: its flags, questions and files.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::Args;
use quorate_host::fs;

use super::Ask;
use crate::failure::Failure;

const SECRET_FILE: &str = "backup.secret";
const CA_FILE: &str = "backup-ca.crt";

/// The options of `hactl init` for backups.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Backups")]
pub(super) struct BackupOptions {
    /// Back up to this repository: a directory that all database nodes mount, s3://BUCKET/PATH,
    /// gs://BUCKET/PATH or az://CONTAINER/PATH
    #[arg(long, value_name = "ADDRESS")]
    pub(super) backup: Option<String>,
    /// Retention: the window for point-in-time recovery. Default: 14
    #[arg(long, value_name = "DAYS", requires = "backup")]
    backup_keep_days: Option<u32>,
    /// URL of the object store, if it is not the cloud provider's own
    #[arg(long, value_name = "URL", requires = "backup")]
    backup_endpoint: Option<String>,
    /// Region of the S3 bucket
    #[arg(long, value_name = "REGION", requires = "backup")]
    backup_region: Option<String>,
    /// S3 access key ID, or Azure storage account
    #[arg(long, value_name = "ID", requires = "backup")]
    backup_account: Option<String>,
    /// File on this host with the object store's secret, mode 0600. Each database node gets a copy
    #[arg(long, value_name = "FILE", requires = "backup")]
    backup_secret_file: Option<PathBuf>,
    /// Source of temporary credentials, instead of a secret: instance, web_identity or container
    #[arg(long, value_name = "SOURCE", requires = "backup")]
    backup_credentials: Option<String>,
    /// File on this host with the object store's CA certificate. Each database node gets a copy
    #[arg(long, value_name = "FILE", requires = "backup")]
    backup_ca_file: Option<PathBuf>,
    /// Allow an http:// endpoint on another host
    #[arg(long, requires = "backup")]
    backup_plain_http: bool,
}

/// A file that `hactl init` copies into the directory of each database node.
pub(super) struct CopiedFile {
    pub(super) name: &'static str,
    pub(super) content: String,
    pub(super) mode: u32,
}

impl BackupOptions {
    /// Asks for a repository and what it needs.
    pub(super) fn prompt(ask: Ask<'_>) -> Result<Self, Failure> {
        let mut optional = |question: &str| -> Result<Option<String>, Failure> {
            Ok(Some(ask(question)?).filter(|answer| !answer.is_empty()))
        };
        let question = "Backup repository: a shared directory, or s3://, gs:// or az://BUCKET/PATH \
             (empty for none): ";
        let mut options = Self { backup: optional(question)?, ..Self::default() };
        let address = options.backup.clone().unwrap_or_default();
        let Some((scheme @ ("s3" | "gs" | "az"), _)) = address.split_once("://") else {
            return Ok(options);
        };
        options.backup_endpoint = optional("URL of the store (empty for the provider's own): ")?;
        if scheme == "s3" {
            options.backup_region = optional("Region (empty for the default): ")?;
        }
        let question = "File with the secret key (empty to use the cloud instance's role): ";
        options.backup_secret_file = optional(question)?.map(PathBuf::from);
        let has_secret = options.backup_secret_file.is_some();
        options.backup_credentials = (!has_secret).then(|| "instance".to_owned());
        options.backup_account = match scheme {
            "az" => optional("Storage account: ")?,
            "s3" if has_secret => optional("Access key ID: ")?,
            _ => None,
        };
        Ok(options)
    }

    /// Renders the `[backup]` sections, or nothing without a repository.
    pub(super) fn sections(&self) -> String {
        let Some(address) = &self.backup else { return String::new() };
        let mut out = format!(
            "\n# Base backups and WAL archiving; see docs/backup.md.\n\
             [backup]\n\
             # Retention: the window for point-in-time recovery.\n\
             keep_days = {}\n\n\
             [[backup.repository]]\n",
            self.backup_keep_days.unwrap_or(14),
        );
        for (option, value) in [
            ("address", Some(address.as_str())),
            ("endpoint", self.backup_endpoint.as_deref()),
            ("region", self.backup_region.as_deref()),
            ("account", self.backup_account.as_deref()),
            ("credentials", self.backup_credentials.as_deref()),
            ("secret_file", self.backup_secret_file.as_ref().map(|_| SECRET_FILE)),
            ("ca_file", self.backup_ca_file.as_ref().map(|_| CA_FILE)),
        ] {
            if let Some(value) = value {
                let _ = writeln!(out, "{option} = {}", toml::Value::from(value));
            }
        }
        if self.backup_plain_http {
            out.push_str("plain_http = true\n");
        }
        out
    }

    /// Reads the files that the repository needs.
    pub(super) fn files(&self) -> Result<Vec<CopiedFile>, Failure> {
        let mut files = Vec::new();
        if let Some(path) = &self.backup_secret_file {
            let content = quorate_config::read_private(path, "--backup-secret-file")
                .map_err(|problem| Failure::Usage(problem.to_string()))?;
            if content.trim().is_empty() {
                return Err(Failure::Usage(format!(
                    "--backup-secret-file: {} is empty: write the object store's secret into it",
                    path.display()
                )));
            }
            files.push(CopiedFile { name: SECRET_FILE, content, mode: 0o600 });
        }
        if let Some(path) = &self.backup_ca_file {
            let invalid = |problem: String| {
                Failure::Usage(format!("--backup-ca-file: {}: {problem}", path.display()))
            };
            let content = fs::read_own_to_string(path).map_err(|e| invalid(e.to_string()))?;
            if !content.contains("-----BEGIN CERTIFICATE-----") {
                return Err(invalid("no certificate found: give a file in PEM format".to_owned()));
            }
            files.push(CopiedFile { name: CA_FILE, content, mode: 0o644 });
        }
        Ok(files)
    }

    /// Returns what the operator still has to do for the backups.
    pub(super) fn next_steps(&self) -> String {
        let Some(address) = &self.backup else { return String::new() };
        let location = match address.starts_with('/') {
            true => "must be the same file system on all database nodes, mounted before they start",
            false => "must be in an existing bucket",
        };
        format!(
            "\nBackups: {address} {location}.\nOnce `hactl backup list` shows the first backup, \
             print the encryption key on a database node:\n  hactl backup key\nStore it away from \
             the nodes. If all are lost, you cannot restore without it or the shared secret.\n"
        )
    }
}
