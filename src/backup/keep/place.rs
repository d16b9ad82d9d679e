//! Opens the repositories of one cluster: ownership and encryption keys.

use quorate_postgres::connect;
use quorate_postgres::sql::Session;

use super::{ANSWER, Member};
use crate::{Error, Keys, Owner, Seal, Sites};

/// The place of a cluster's backups, and what opens them.
#[derive(Debug, Clone)]
pub struct Place {
    /// Names begin below the cluster there.
    pub sites: Sites,
    /// Closes and opens.
    pub seal: Seal,
    /// The keys themselves.
    pub keys: Keys,
}

impl Place {
    /// The place of the cluster that this server is of. It is claimed for the cluster.
    ///
    /// # Errors
    /// It belongs to somebody else, or does not answer, or has another key.
    pub async fn of(member: &Member, system: &str, sites: &Sites) -> Result<Self, Error> {
        let owner = Owner {
            cluster: member.cluster.clone(),
            system: system.to_owned(),
            control_plane: member.control_plane.clone(),
        };
        let sites = sites.below(&format!("{}/{system}", member.cluster)).claim(owner).await?;
        let secrets: Vec<_> = member.secrets.iter().map(String::as_bytes).collect();
        let keys = Keys::open(&sites, &secrets).await?;
        Ok(Self { seal: keys.seal(), sites, keys })
    }

    /// The same by the sites that are there: see [`Sites::available`].
    pub(super) fn available(&self) -> Self {
        Self { sites: self.sites.available(), ..self.clone() }
    }

    #[cfg(test)]
    pub(super) async fn in_directory(dir: &std::path::Path) -> Self {
        let sites = Sites::directory(dir).unwrap();
        let keys = Keys::open(&sites, &[b"secret"]).await.unwrap();
        Self { seal: keys.seal(), sites, keys }
    }
}

/// The place of a member's cluster, as its server says which that is.
///
/// # Errors
/// The server does not answer, or the place is not to be had.
pub async fn place(member: &Member, sites: &Sites) -> Result<Place, Error> {
    let mut session = Session::new(member.server.clone(), ANSWER);
    let ask = "SELECT system_identifier::text AS system FROM pg_control_system()";
    let lost =
        |error: connect::Error| Error::Refused(format!("PostgreSQL does not answer: {error}"));
    let row = session.row(ask).await.map_err(lost)?;
    Place::of(member, row.text("system").map_err(lost)?, sites).await
}
