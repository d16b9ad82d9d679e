//! Keeps a demoted server of a source from accepting writes, whatever its manager does next.

use super::SourceSession;
use crate::config::manual_edits::AUTO_CONF_FILE;
use crate::sql::connection::{Error, Row};

/// Lines for the end of `postgresql.auto.conf`, which overrides a manager's files. The last two stop
/// the commits of sessions that override the first. `ALTER SYSTEM` drops comments but keeps these
/// lines, so the unusual values are what marks them as ours.
const FENCE: [&str; 3] = [
    "default_transaction_read_only = 'YES'\n",
    "synchronous_standby_names = 'quorate_fence'\n",
    "synchronous_commit = 'YES'\n",
];

/// Apply workers ignore `default_transaction_read_only`, and have their own `synchronous_commit`.
const UNFENCED_SUBSCRIPTIONS: &str = "SELECT quote_ident(subname) AS name, datname \
    FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
    WHERE subenabled AND lower(subsynccommit) IN ('off', 'false', 'no', '0', 'local') ORDER BY 2, 1";

const STAGED_FILE: &str = "postgresql.auto.conf.fenced";

/// Returns the content of a `postgresql.auto.conf` with or without the write fence.
pub(crate) fn with_fence(content: &[u8], is_fenced: bool) -> Vec<u8> {
    let lines = content.split_inclusive(|byte| *byte == b'\n');
    let kept = lines.filter(|line| FENCE.iter().all(|ours| ours.as_bytes() != *line));
    let mut content: Vec<u8> = kept.flatten().copied().collect();
    if is_fenced {
        if content.last().is_some_and(|byte| *byte != b'\n') {
            content.push(b'\n');
        }
        content.extend(FENCE.concat().bytes());
    }
    content
}

impl SourceSession {
    /// Sets or removes the write fence, which has no effect until the server is a primary.
    pub async fn set_write_fence(&self, is_fenced: bool) -> Result<(), Error> {
        let old = self.read_file(AUTO_CONF_FILE).await?.unwrap_or_default();
        let new = with_fence(&old, is_fenced);
        if new != old {
            self.replace_config_file(AUTO_CONF_FILE, &new).await?;
        }
        // An interrupted call may have changed only the file.
        self.reload().await
    }

    /// Prepares [`Self::install_staged_fence`]. This alone has no effect.
    pub async fn stage_write_fence(&self) -> Result<(), Error> {
        let old = self.read_file(AUTO_CONF_FILE).await?.unwrap_or_default();
        self.replace_config_file(STAGED_FILE, &with_fence(&old, true)).await
    }

    /// Sets the fence for the next start. It races the server's shutdown, so it does not wait for the disk.
    pub async fn install_staged_fence(&self) -> Result<(), Error> {
        let script =
            format!("trap \"\" TERM; mv -f {STAGED_FILE} {AUTO_CONF_FILE} || exit; sync . &");
        self.run_script(&script).await
    }

    /// Lists the subscriptions that would consume their publisher's changes despite the fence.
    pub async fn fence_problems(&self) -> Result<Vec<String>, Error> {
        let describe = |row: &Row| {
            let (name, database) = (row.text("name")?, row.text("datname")?);
            Ok(format!(
                "subscription {name} does not wait for standbys, so the write fence would not stop it; \
                 run ALTER SUBSCRIPTION {name} SET (synchronous_commit = on) in database {database}"
            ))
        };
        self.query(UNFENCED_SUBSCRIPTIONS).await?.iter().map(describe).collect()
    }

    pub async fn has_write_fence(&self) -> Result<bool, Error> {
        let content = self.read_file(AUTO_CONF_FILE).await?.unwrap_or_default();
        Ok(with_fence(&content, false) != content)
    }

    /// Makes a running primary come back from its next shutdown as a standby.
    pub async fn create_standby_signal(&self) -> Result<(), Error> {
        self.run_script(": >standby.signal && exec sync .").await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_the_fence_restores_the_operators_settings() {
        let own = "default_transaction_read_only = 'on'\nsynchronous_standby_names = 'b'";
        let fenced = with_fence(own.as_bytes(), true);
        assert!(fenced.ends_with(FENCE.concat().as_bytes()));
        assert_eq!(with_fence(&fenced, true), fenced);
        assert_eq!(with_fence(&fenced, false), format!("{own}\n").as_bytes());
    }
}
