//! Admits a cluster's members to a source: the internal roles and their `pg_hba.conf` rules.

use std::net::IpAddr;

use quorate_pgwire::quote;

use super::SourceSession;
use crate::auth::credentials::Credentials;
use crate::auth::internal_roles::{self, NO_TRIGGERS};
use crate::sql::connection::Error;

/// Replaces a file with standard input. The rename keeps a crash or a full disk from leaving the
/// server without rules. A symbolic link, and the file's mode, are kept. A backend that is terminated
/// sends fewer than `$n` bytes.
const REPLACE_FILE: &str = "set -e; f=$(readlink -f -- \"$f\"); t=$f.quorate$$; \
    [ ! -e \"$f\" ] || cp -p -- \"$f\" \"$t\"; base64 -d >\"$t\"; [ $(wc -c <\"$t\") = $n ]; \
    sync \"$t\"; mv -f -- \"$t\" \"$f\"; exec sync \"${f%/*}\"";

/// Returns the rules for members at `addresses` that log in as `user`. An import omits those of the
/// internal replication role.
pub fn member_rules(user: &str, addresses: &[IpAddr], tls: bool) -> Vec<String> {
    let kind = if tls { "hostssl" } else { "host" };
    let rules = addresses.iter().flat_map(|address| {
        let bits = if address.is_ipv4() { 32 } else { 128 };
        ["replication", "postgres"]
            .map(|database| format!("{kind} {database} \"{user}\" {address}/{bits} scram-sha-256"))
    });
    rules.collect()
}

impl SourceSession {
    /// Creates or repairs the internal roles on a primary. The superuser keeps its password.
    pub async fn create_internal_roles(&self, credentials: &Credentials) -> Result<(), Error> {
        self.hide_statements().await?;
        self.query(&internal_roles::setup_statements(credentials).concat()).await?;
        self.apply_role_settings(credentials.replication.user()).await?;
        self.apply_role_settings(credentials.rewind.user()).await
    }

    /// Exempts a role from the server's login triggers and timeouts.
    async fn apply_role_settings(&self, role: &str) -> Result<(), Error> {
        let settings = internal_roles::role_settings(self.state().await?.major, false);
        self.query(&internal_roles::settings_sql(role, &settings)).await.map(drop)
    }

    /// Creates or repairs a role that may stream, clone and rewind.
    pub async fn create_follower_role(&self, name: &str, verifier: &str) -> Result<(), Error> {
        let evict = internal_roles::evict_group_without_file_access_sql(name);
        self.query(&(internal_roles::install_plpgsql_sql() + &evict)).await?;
        let (role, verifier) = (quote::identifier(name), quote::literal(verifier));
        let verb = if self.password_verifier(name).await?.is_some() { "ALTER" } else { "CREATE" };
        let sql = format!(
            "{NO_TRIGGERS} {verb} ROLE {role} LOGIN REPLICATION PASSWORD {verifier}; \
             GRANT CONNECT ON DATABASE postgres TO {role}; \
             GRANT EXECUTE ON FUNCTION {} TO {role}",
            internal_roles::REWIND_FUNCTIONS[..internal_roles::RESTRICTED_FUNCTION_COUNT]
                .join(", ")
        );
        self.hide_statements().await?;
        self.query(&sql).await?;
        self.apply_role_settings(name).await
    }

    /// Returns the stored password of a role, or `None` if there is no such role.
    pub async fn password_verifier(&self, name: &str) -> Result<Option<String>, Error> {
        let sql = "SELECT coalesce(rolpassword, '') AS value FROM pg_authid WHERE rolname =";
        Ok(self.values(&format!("{sql} {}", quote::literal(name))).await?.pop())
    }

    /// Whether Patroni writes the file that the parameter `name` points to, and so discards other changes.
    pub async fn is_patronis_file(&self, name: &str) -> Result<bool, Error> {
        let text = self.read_file(&self.setting(name).await?).await?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&text).contains("overwritten by Patroni"))
    }

    /// Puts the missing ones of `rules` at the start of `pg_hba.conf`, and reloads it. It also works
    /// on a standby.
    pub async fn prepend_rules(&self, rules: &[String]) -> Result<(), Error> {
        let path = self.setting("hba_file").await?;
        let old = self.read_file(&path).await?.ok_or_else(|| Error::InvalidColumn(path.clone()))?;
        let text = String::from_utf8_lossy(&old);
        let missing = rules.iter().filter(|rule| !text.lines().any(|line| line == *rule));
        let added: String = missing.map(|rule| format!("{rule}\n")).collect();
        if added.is_empty() {
            return Ok(());
        }
        self.replace_config_file(&path, &[added.as_bytes(), &old].concat()).await?;
        self.reload().await
    }

    /// Replaces a configuration file atomically.
    pub(super) async fn replace_config_file(
        &self,
        path: &str,
        content: &[u8],
    ) -> Result<(), Error> {
        let (bytes, content) = (content.len(), quorate_types::hex::encode(content));
        let program = format!("f={}; n={bytes}; {REPLACE_FILE}", quorate_types::shell::quote(path));
        let sql = format!(
            "COPY (SELECT replace(encode(decode('{content}', 'hex'), 'base64'), chr(10), '')) \
             TO PROGRAM {}",
            quote::literal(&program)
        );
        // The file can contain passwords.
        self.hide_statements().await?;
        self.query(&sql).await.map(drop)
    }

    /// Keeps this session's statements out of the server log.
    pub(super) async fn hide_statements(&self) -> Result<(), Error> {
        let sql = "SET log_statement = none; SET log_min_error_statement = panic; \
                   SET log_min_duration_statement = -1; SET pg_stat_statements.track = none";
        self.query(sql).await.map(drop)
    }
}
