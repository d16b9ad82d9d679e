//! Demotes and promotes a source that Quorate does not run.

use super::patroni::Patroni;
use super::servers::{LocalMember, Servers};
use super::side::CutoverSide;
use super::{CutoverOptions, SourceKind, checks};
use crate::failure::Failure;

pub(super) enum Manager {
    Patroni(Patroni),
    /// The name of an option, and the shell command that it gives.
    Command(&'static str, String),
}

impl Manager {
    /// Fails unless the source is ready for a cutover.
    pub async fn open(
        side: &CutoverSide,
        local: &LocalMember,
        kind: SourceKind,
        options: &CutoverOptions,
        (option, line): (&'static str, &Option<String>),
    ) -> Result<Self, Failure> {
        if kind == SourceKind::Command {
            let line = line.clone().filter(|line| !line.trim().is_empty());
            let missing = || Failure::Usage(format!("this source needs {option}"));
            return Ok(Self::Command(option, line.ok_or_else(missing)?));
        }
        let (config, file) = (side.config(), options.patroni_config.as_deref());
        let patroni = Patroni::open(None, &config, local, file).await?;
        checks::refuse_any(&patroni.problems(side, &config).await)?;
        Ok(Self::Patroni(patroni))
    }

    /// Repeats the checks of [`Self::open`] after a wait. A paused Patroni would store a change of
    /// role, and apply it whenever it is resumed.
    pub async fn check_again(&mut self, side: &CutoverSide) -> Result<(), Failure> {
        let Self::Patroni(patroni) = self else { return Ok(()) };
        patroni.refresh().await?;
        checks::refuse_any(&patroni.problems(side, &side.config()).await)
    }

    pub fn patroni(&self) -> Option<&Patroni> {
        match self {
            Self::Patroni(patroni) => Some(patroni),
            Self::Command(..) => None,
        }
    }

    /// Restores the members' access, which a restart or a new member may have left incomplete.
    pub async fn admit(&mut self, side: &CutoverSide, servers: &Servers) -> Result<(), Failure> {
        let config = side.config();
        let rules = servers.admit(side, &config).await?;
        match self {
            Self::Patroni(patroni) => patroni.admit(side, &config.slot_prefix, &rules).await,
            Self::Command(..) => Ok(()),
        }
    }
}
