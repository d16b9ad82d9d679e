//! Why something about a backup did not work.

/// Why something about a backup did not work.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A site did not do what it was asked. Nothing is known then, least of all that an object is missing.
    #[error("{site}: {why}")]
    Site {
        /// Its address, as the operator wrote it.
        site: String,
        /// What it said, and what to do about it where that is known.
        why: String,
    },
    /// A location is empty, or holds another repository than the one that is known there. Nothing is written to it.
    #[error("{site}: {why}")]
    WrongRepository {
        /// Its address, as the operator wrote it.
        site: String,
        /// What was found, and what to do about it.
        why: String,
    },
    /// It will not work before somebody has changed something: the text says what.
    #[error("{0}")]
    Refused(String),
    /// The cluster is led by the control plane of another data centre: here nothing may be written any more.
    #[error(
        "cluster {cluster} was promoted in the data centre of control plane {leader}: two must not lead, so it ends here. \
         `hactl cluster demote {cluster}` has it follow. If that control plane is gone for good, and this cluster was \
         restored, use `hactl backup resume`"
    )]
    Deposed {
        /// The cluster.
        cluster: String,
        /// Who leads.
        leader: String,
    },
    /// An object has another content than it was written with, or was written with another key.
    #[error("{name} cannot be read: {why}")]
    Damaged {
        /// Its name.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// Another content has this name. Neither is touched: names are used once, so one of the writers is wrong.
    #[error("{site}: {name} is there already, with another content")]
    Taken {
        /// The address of the site.
        site: String,
        /// The name.
        name: String,
    },
}
