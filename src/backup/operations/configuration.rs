//! Reads the cluster configuration from the control plane or the repository, and installs it in
//! restored data directories.

use std::path::Path;

use quorate_api::convert;
use quorate_client::{Client, Connection};
use quorate_domain::spec::{MergeDestination, STORED_SPEC_FILE, StoredSpec};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_pb::v1;
use quorate_postgres::config::conf;
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;

use crate::repositories::OpenRepository;
use crate::repositories::configuration::{self, NewestVersion};
use crate::wal;

/// Why the configuration could not be read, stored or installed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The control plane did not answer.
    #[error(transparent)]
    ControlPlane(#[from] quorate_client::Error),
    #[error("the control plane sent a cluster configuration that this version cannot read")]
    Unreadable,
    /// The repository is not set up yet, or belongs to another control plane.
    #[error("the repository does not belong to this control plane")]
    NotOwner,
    /// An operation on the backup repository failed.
    #[error(transparent)]
    Repository(#[from] crate::Error),
    /// A parameter cannot be written to a file.
    #[error("the stored cluster configuration is invalid: {0}")]
    Parameter(#[from] conf::Error),
    #[error("could not read the primary's collation versions: {0}")]
    Collations(quorate_postgres::sql::connection::Error),
    /// A file could not be written.
    #[error(transparent)]
    File(#[from] files::Error),
}

/// The configuration that this control plane has for a cluster.
#[derive(Debug, Clone)]
pub struct CurrentSpec {
    /// The configuration, with the current members as `bootstrap_members`.
    pub spec: ClusterSpec,
    pub revision: u64,
    ran_before: bool,
}

impl CurrentSpec {
    /// Fetches the configuration from the control plane.
    ///
    /// # Errors
    /// The control plane is unreachable or has no such cluster.
    pub async fn fetch(client: &mut Client, cluster: &str) -> Result<Self, Error> {
        let request = v1::GetSpecRequest { cluster: cluster.to_owned(), revision: 0 };
        let call = |mut c: Connection, request| async move { c.get_spec(request).await };
        let response = client.ask(true, &request, call).await?;
        let call = |mut c: Connection, request| async move { c.list_clusters(request).await };
        let clusters = client.ask(true, &v1::ListClustersRequest {}, call).await?;
        let members = response.members.iter().filter_map(|m| m.member.parse().ok()).collect();
        let spec = response.spec.ok_or(Error::Unreadable)?;
        let spec =
            convert::spec_from(spec, &ClusterSpec::new(members)).or(Err(Error::Unreadable))?;
        let ran_before = clusters.removed.iter().any(|c| c.name == cluster && c.epoch > 0);
        Ok(Self { spec, revision: response.current_revision, ran_before })
    }

    /// Returns this control plane's cluster configuration as the target into which a configuration
    /// from the backup repository is merged.
    pub fn destination(&self) -> MergeDestination<'_> {
        let members = self.spec.bootstrap_members.len();
        MergeDestination {
            spec: &self.spec,
            ran_before: self.ran_before,
            members,
            level: FeatureLevel::KNOWN,
        }
    }

    /// Converts the configuration to its stored form. `initial` is the `[[cluster]]` section of
    /// this node.
    pub fn to_stored(&self, control_plane: &str, initial: Option<&ClusterSpec>) -> StoredSpec {
        StoredSpec {
            saved_at: wal::now(),
            control_plane: control_plane.to_owned(),
            revision: self.revision,
            spec: self.spec.clone(),
            initial: initial.cloned(),
            collation_versions: Default::default(),
            removed_rules: Vec::new(),
        }
    }
}

/// Reads the newest stored configuration. Also returns warnings for the operator.
///
/// # Errors
/// The repository does not answer.
pub async fn read_newest(
    repository: &OpenRepository,
) -> Result<(Option<StoredSpec>, Vec<String>), Error> {
    let NewestVersion { stored, damaged } =
        configuration::newest(&repository.repositories, &repository.cipher).await?;
    let warn =
        |error| format!("could not read a newer version of the cluster configuration: {error}");
    let mut warnings: Vec<_> = damaged.iter().map(warn).collect();
    if stored.is_none() {
        warnings.push(
            "the repository has no cluster configuration: parameters and hba rules are those of the base backup"
                .to_owned(),
        );
    }
    Ok((stored, warnings))
}

/// Gives a restored data directory the newest stored configuration instead of the base backup's.
/// Returns warnings for the operator.
///
/// # Errors
/// The repository does not answer, or a file cannot be written.
pub async fn install_newest(
    repository: &OpenRepository,
    data: &Path,
    user: &OsUser,
) -> Result<Vec<String>, Error> {
    let (stored, warnings) = read_newest(repository).await?;
    install(stored.as_ref().map(|stored| &stored.spec), data, user)?;
    if let Some(stored) = stored {
        let content = serde_json::to_vec(&stored).or(Err(Error::Unreadable))?;
        write(&data.join(STORED_SPEC_FILE), &content, user)?;
    }
    Ok(warnings)
}

/// Writes the PostgreSQL parameters, `pg_hba.conf` and `pg_ident.conf` into a data directory, from
/// where they are read when the control plane adopts (starts managing) it. Removes any
/// [`STORED_SPEC_FILE`].
///
/// # Errors
/// A file cannot be written.
pub fn install(spec: Option<&ClusterSpec>, data: &Path, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, data, || files::remove_if_exists(&data.join(STORED_SPEC_FILE)))?;
    let Some(spec) = spec else { return Ok(()) };
    let parameters = conf::render_operator(&spec.parameters)?;
    write(&data.join("quorate.spec.conf"), parameters.as_bytes(), user)?;
    for (name, lines) in [("pg_hba.conf", &spec.hba), ("pg_ident.conf", &spec.ident)] {
        let text = lines.iter().fold(conf::HEADER.to_owned(), |text, line| text + line + "\n");
        write(&data.join(name), text.as_bytes(), user)?;
    }
    Ok(())
}

/// Writes a file in the data directory with the permissions of PostgreSQL's OS user, who controls
/// that directory.
fn write(path: &Path, content: &[u8], user: &OsUser) -> Result<(), files::Error> {
    files::write_atomic(path, content, 0o600, user)
}
