//! Builds the client of a repository from its settings, and writes and deletes objects through it.
//!
//! Only the servers that the settings name are contacted. The libraries would otherwise search for
//! credentials, follow redirects and take proxies from the environment. The one exception is Google
//! with `credentials = "instance"`, which prefers gcloud's application default credentials if that
//! file exists.

mod azure;
mod directory;
pub(super) mod http;
mod secret_file;
pub(super) mod temporary_credentials;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{
    Attribute, Attributes, BackoffConfig, GetOptions, GetResult, ObjectStore, PutMode, PutOptions,
    RetryConfig,
};
use quorate_config::repository::{RepositoryAddress, RepositoryConfig, RepositoryKind};
use quorate_host::fs;
use tokio::time::Instant;

use super::repository::requests::{RequestCounters, RequestKind};
use super::store_error::{FailureKind, classify_error, root_cause};
use super::write_order::WriteGate;
use http::{ClientSettings, HeldBody, StoreConnector};
use secret_file::StaticCredentials;

/// A client cannot be built from a repository's settings.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error("could not read `{option} = \"{}\"`: {error}", path.display())]
    File { option: &'static str, path: PathBuf, error: io::Error },
    #[error("`account` is missing: set it in [[backup.repository]] or in `secret_file`")]
    NoAccount,
    #[error(
        "`account` or the session token in `secret_file` contains a space or a special character"
    )]
    MalformedAccount,
    #[error("`secret_file` has no profile \"{0}\" with a secret key: correct `profile`")]
    NoProfile(String),
    #[error("`{option}` is missing, and {variable} is not in the environment: set one of them")]
    MissingOption { option: &'static str, variable: &'static str },
    #[error(
        "the container credentials endpoint is not encrypted and not local: use https://, or set `plain_http = true`"
    )]
    ContainerEndpoint,
    #[error("AZURE_AUTHORITY_HOST is not an https:// URL: set `credentials_endpoint`")]
    AuthorityHost,
    #[error("`ca_file` contains no certificate: it must be in PEM format")]
    NoAuthority,
    #[error(
        "this host has no CA certificates for HTTPS: install the package ca-certificates, or set \
         `ca_file`"
    )]
    NoCaCertificates,
    #[error("`proxy_secret_file` has no colon: write USER:PASSWORD")]
    ProxyLogin,
    #[error("could not create the HTTP client: {}", root_cause(.0))]
    Client(reqwest::Error),
    #[error("invalid repository settings: {0}")]
    Settings(#[from] object_store::Error),
}

/// The client of one repository's object store or directory.
#[derive(Debug)]
pub(super) struct StoreClient {
    /// The underlying object store client, used directly for reads and listings.
    pub objects: Arc<dyn ObjectStore>,
    /// A client of the same S3 bucket, for stores that reject the checksum header.
    without_checksum: Option<Arc<dyn ObjectStore>>,
    /// The file system client and canonical path, if the repository is a directory.
    directory: Option<(Arc<LocalFileSystem>, PathBuf)>,
    /// Whether another user can put links into the directory, which its client would follow.
    is_exposed: bool,
    attributes: Attributes,
    requests: Arc<RequestCounters>,
    /// When the certificates and credentials were read.
    pub opened: Instant,
}

async fn read_option_file(
    option: &'static str,
    path: Option<&Path>,
) -> Result<Option<String>, OpenError> {
    let Some(path) = path else { return Ok(None) };
    let content = fs::nonblocking::read_own(path).await;
    let content =
        content.map_err(|error| OpenError::File { option, path: path.to_owned(), error })?;
    Ok(Some(String::from_utf8_lossy(&content).into_owned()))
}

async fn client_settings(config: &RepositoryConfig) -> Result<ClientSettings, OpenError> {
    let mut settings = ClientSettings::default();
    if let Some(pem) = read_option_file("authority_file", config.authority_file.as_deref()).await? {
        let certificates = reqwest::Certificate::from_pem_bundle(pem.as_bytes()).ok();
        settings.authorities =
            certificates.filter(|all| !all.is_empty()).ok_or(OpenError::NoAuthority)?;
    }
    if let Some(proxy) = &config.proxy {
        let login =
            read_option_file("proxy_secret_file", config.proxy_secret_file.as_deref()).await?;
        settings.set_proxy(proxy, login.as_deref())?;
    }
    Ok(settings)
}

/// Amazon's own endpoint of a service in the repository's region.
fn aws_endpoint(service: &str, config: &RepositoryConfig) -> String {
    let region = config.region.as_deref().unwrap_or("us-east-1");
    let country = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{region}.amazonaws.com{country}")
}

/// The S3 endpoint, which includes the bucket in virtual-hosted style.
fn s3_endpoint(config: &RepositoryConfig, bucket: &str) -> String {
    let endpoint = config.endpoint.clone().unwrap_or_else(|| aws_endpoint("s3", config));
    let endpoint = endpoint.trim_end_matches('/');
    match config.virtual_hosted {
        true => endpoint.replacen("://", &format!("://{bucket}."), 1),
        false => endpoint.to_owned(),
    }
}

/// Configures the S3 client builder with a repository's credentials and S3-specific options.
fn s3_builder(
    config: &RepositoryConfig,
    credentials: StaticCredentials,
    settings: &ClientSettings,
) -> Result<AmazonS3Builder, OpenError> {
    let mut builder = AmazonS3Builder::new()
        .with_virtual_hosted_style_request(config.virtual_hosted)
        // Not all stores implement DeleteObjects.
        .with_disable_bulk_delete(true);
    if let Some(region) = &config.region {
        builder = builder.with_region(region);
    }
    if let Some(key) = &config.kms_key_id {
        builder = builder.with_sse_kms_encryption(key);
    }
    if let Some(algorithm) = &config.server_side_encryption {
        builder = builder.with_config("aws_server_side_encryption".parse()?, algorithm);
    }
    if let Some(source) =
        temporary_credentials::CredentialSource::new(config, |name| std::env::var(name).ok())?
    {
        return Ok(builder.with_credentials(Arc::new(
            temporary_credentials::TemporaryCredentials::new(source, settings)?,
        )));
    }
    let StaticCredentials { account, secret, token } = credentials;
    let account = account.ok_or(OpenError::NoAccount)?;
    // They become header values, and the signer panics on invalid ones.
    if !account.bytes().chain(token.iter().flat_map(|t| t.bytes())).all(|b| b.is_ascii_graphic()) {
        return Err(OpenError::MalformedAccount);
    }
    builder = builder.with_access_key_id(account).with_secret_access_key(secret);
    Ok(match token {
        Some(token) => builder.with_token(token),
        None => builder,
    })
}

fn with_prefix(store: impl ObjectStore, path: &str) -> Arc<dyn ObjectStore> {
    if path.is_empty() { Arc::new(store) } else { Arc::new(PrefixStore::new(store, path)) }
}

impl StoreClient {
    /// Opens a repository, reading all files that its settings name. Sends no request.
    pub async fn open(
        config: &RepositoryConfig,
        target: &RepositoryAddress,
        requests: Arc<RequestCounters>,
    ) -> Result<Self, OpenError> {
        let mut attributes = Attributes::new();
        if let RepositoryKind::Directory(path) = &target.kind {
            let resolve =
                |path| fs::canonicalize_for_writing(path).map(|root| (fs::is_exposed(&root), root));
            let root = fs::nonblocking::run(path, resolve).await;
            let (is_exposed, root) = root.map_err(|error| OpenError::File {
                option: "address",
                path: path.clone(),
                error,
            })?;
            let files = Arc::new(LocalFileSystem::new_with_prefix(&root)?);
            let directory = Some((files.clone(), root));
            return Ok(Self {
                objects: files,
                without_checksum: None,
                directory,
                is_exposed,
                attributes,
                requests,
                opened: Instant::now(),
            });
        }
        if let Some(class) = &config.storage_class {
            attributes.insert(Attribute::StorageClass, class.clone().into());
        }
        let secret_file = read_option_file("secret_file", config.secret_file.as_deref()).await?;
        let credentials = StaticCredentials::new(config, secret_file.as_deref())?;
        let settings = client_settings(config).await?;
        let (bucket, path) = (target.bucket.as_str(), target.path.as_str());
        let endpoint = match target.kind {
            RepositoryKind::S3 => Some(s3_endpoint(config, bucket)),
            _ => config.endpoint.clone(),
        };
        let connector = StoreConnector {
            client: settings.client(endpoint.as_deref())?,
            requests: requests.clone(),
        };
        // The callers retry, so that each attempt gets a fresh signature.
        let no_retry = RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: 0,
            retry_timeout: Duration::from_secs(1),
        };
        let mut without_checksum = None;
        let objects = match target.kind {
            RepositoryKind::S3 => {
                let builder = s3_builder(config, credentials, &settings)?
                    .with_bucket_name(bucket)
                    .with_endpoint(endpoint.unwrap_or_default())
                    .with_retry(no_retry)
                    .with_http_connector(connector);
                without_checksum = Some(with_prefix(builder.clone().build()?, path));
                // Object Lock requires a checksum. SHA-256 is computed for the signature anyway.
                with_prefix(builder.with_checksum_algorithm(Checksum::SHA256).build()?, path)
            }
            RepositoryKind::Google => {
                let mut builder = GoogleCloudStorageBuilder::new()
                    .with_bucket_name(bucket)
                    .with_retry(no_retry)
                    .with_http_connector(connector);
                if let Some(endpoint) = &endpoint {
                    builder = builder.with_base_url(endpoint.trim_end_matches('/'));
                }
                if !config.uses_instance_credentials() {
                    builder = builder.with_service_account_key(credentials.secret);
                }
                with_prefix(builder.build()?, path)
            }
            _ => {
                let mut builder =
                    azure::builder(config, credentials, |name| std::env::var(name).ok())?
                        .with_container_name(bucket)
                        .with_retry(no_retry)
                        .with_http_connector(connector);
                if let Some(endpoint) = endpoint {
                    builder = builder.with_endpoint(endpoint);
                }
                with_prefix(builder.build()?, path)
            }
        };
        Ok(Self {
            objects,
            without_checksum,
            directory: None,
            is_exposed: false,
            attributes,
            requests,
            opened: Instant::now(),
        })
    }

    /// Counts an operation on a directory. The HTTP client counts the requests to object stores.
    pub fn count(&self, kind: RequestKind, operations: usize) {
        if self.directory.is_some() {
            self.requests.add(kind, operations as u64);
        }
    }

    /// Starts to read an object.
    pub async fn get(&self, name: &str, options: GetOptions) -> object_store::Result<GetResult> {
        use object_store::Error::{Generic, NotFound};
        let object = ObjectPath::from(name);
        let Some((files, _)) = self.directory.as_ref().filter(|_| self.is_exposed) else {
            return self.objects.get_opts(&object, options).await;
        };
        let opened = fs::nonblocking::run(files.path_to_filesystem(&object)?, fs::open_own).await;
        let file = opened.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => NotFound { path: name.to_owned(), source: error.into() },
            _ => Generic { store: "LocalFileSystem", source: error.into() },
        })?;
        let checked = ObjectPath::from_absolute_path(fs::name_of(&file))?;
        LocalFileSystem::new().get_opts(&checked, options).await
    }

    /// Writes an object, which appears only once `gate` is open. `checksum` matters for S3 only.
    pub async fn put(
        &self,
        name: &str,
        content: Bytes,
        mode: PutMode,
        checksum: bool,
        gate: Option<&WriteGate>,
    ) -> object_store::Result<()> {
        let name = ObjectPath::from(name);
        self.count(RequestKind::Put, 1);
        if let Some((files, root)) = &self.directory {
            let (root, path) = (root.clone(), files.path_to_filesystem(&name)?);
            let overwrite = mode == PutMode::Overwrite;
            // A new folder would show in listings too early.
            if let Some(gate) = gate {
                let folder = path.with_file_name("");
                if !blocking(move || Ok(directory::exists(&folder))).await? {
                    wait_for_gate(gate).await?;
                }
            }
            let staged =
                blocking(move || directory::StagedFile::write(&root, path, &content)).await?;
            if let Some(gate) = gate {
                wait_for_gate(gate).await?;
            }
            return blocking(move || staged.publish(overwrite)).await;
        }
        let objects = self.without_checksum.as_ref().filter(|_| !checksum).unwrap_or(&self.objects);
        let mut options =
            PutOptions { mode, attributes: self.attributes.clone(), ..PutOptions::default() };
        if let Some(gate) = gate {
            match content.is_empty() {
                // There is no byte to hold back.
                true => wait_for_gate(gate).await?,
                false => {
                    _ = options
                        .extensions
                        .insert(HeldBody { content: content.clone(), gate: gate.clone() })
                }
            }
        }
        objects.put_opts(&name, content.into(), options).await.map(drop)
    }

    /// Deletes objects, and returns how many of them the store did not report as missing.
    pub async fn delete(&self, names: &[String]) -> object_store::Result<usize> {
        self.count(RequestKind::Delete, names.len());
        let names = names.iter().map(|name| ObjectPath::from(name.as_str()));
        if let Some((files, _)) = &self.directory {
            let paths = names.map(|name| files.path_to_filesystem(&name));
            let paths = paths.collect::<Result<Vec<_>, _>>()?;
            return blocking(move || directory::delete(&paths)).await;
        }
        let names: Vec<_> = names.map(Ok).collect();
        let mut results = self.objects.delete_stream(stream::iter(names).boxed());
        let mut deleted = 0;
        while let Some(result) = results.next().await {
            match result {
                Ok(_) => deleted += 1,
                Err(error) if classify_error(&error).kind == FailureKind::Missing => {}
                Err(error) => return Err(error),
            }
        }
        Ok(deleted)
    }

    /// Removes the leftovers of killed writes and empty folders below `prefix`. Object stores have
    /// neither.
    pub async fn sweep(&self, prefix: &str) -> object_store::Result<usize> {
        let Some((files, root)) = &self.directory else { return Ok(0) };
        let folder = match prefix {
            "" => root.clone(),
            prefix => files.path_to_filesystem(&ObjectPath::from(prefix))?,
        };
        blocking(move || Ok(directory::sweep(&folder, SystemTime::now()))).await
    }
}

async fn wait_for_gate(gate: &WriteGate) -> object_store::Result<()> {
    let opened = gate.opened().await;
    opened.map_err(|error| object_store::Error::Generic { store: "site", source: error.into() })
}

/// Runs file operations on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> object_store::Result<T> {
    tokio::task::spawn_blocking(work).await?.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            object_store::Error::AlreadyExists { path: String::new(), source: error.into() }
        }
        _ => object_store::Error::Generic { store: "directory", source: error.into() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aws_endpoint_follows_region_and_style() {
        let endpoint = |region: &str, virtual_hosted| {
            let config = RepositoryConfig {
                region: Some(region.to_owned()),
                virtual_hosted,
                ..RepositoryConfig::default()
            };
            s3_endpoint(&config, "b")
        };
        assert_eq!(endpoint("eu-west-1", false), "https://s3.eu-west-1.amazonaws.com");
        assert_eq!(endpoint("eu-west-1", true), "https://b.s3.eu-west-1.amazonaws.com");
        assert_eq!(endpoint("cn-north-1", false), "https://s3.cn-north-1.amazonaws.com.cn");
    }
}
