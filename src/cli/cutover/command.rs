//! A source that the operator's shell commands demote and promote.

use std::process::Stdio;
use std::time::Duration;

use quorate_config::Address;
use quorate_domain::state::source::source_name;
use quorate_postgres::auth::credentials::Login;
use quorate_postgres::source::SourceSession;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::failure::Failure;

/// Runs `$1` beside a watcher that kills the process group if its standard input closes unwritten.
const SUPERVISE: &str = r#"exec 3<&0 </dev/null
(read -r _ <&3 || kill -KILL 0) >/dev/null 2>&1 &
exec /bin/sh -ec "$1" 3<&-"#;

/// Runs the value of `option`. If it times out or `hactl` dies, it is killed with its children, so
/// that it cannot act in a later cutover.
pub(super) async fn run(option: &str, line: &str, limit: Duration) -> Result<(), Failure> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", SUPERVISE, "sh", line]).process_group(0);
    let mut child = command.stdin(Stdio::piped()).stdout(std::io::stderr()).spawn()?;
    let watcher = child.stdin.take();
    let failed = |why: String| Failure::refused(format!("{option} failed: {why}"), "");
    let status = tokio::time::timeout(limit, child.wait()).await;
    let status = status.map_err(|_| failed(format!("it did not finish within {limit:?}")))??;
    if !status.success() {
        return Err(failed(status.to_string()));
    }
    if let Some(mut watcher) = watcher {
        _ = watcher.write_all(b"\n").await;
    }
    Ok(())
}

/// Makes a primary stream from the cluster once it is restarted as a standby.
pub(super) async fn set_upstream(
    primary: &SourceSession,
    upstream: &[Address],
    login: &Login,
    requires_tls: bool,
) -> Result<(), Failure> {
    let list =
        |part: fn(&Address) -> String| upstream.iter().map(part).collect::<Vec<_>>().join(",");
    let tls = if requires_tls { " sslmode=require channel_binding=require" } else { "" };
    let conninfo = format!(
        "host={} port={} user={} password='{}' application_name=former_primary connect_timeout=3 \
         target_session_attrs=read-write{tls}",
        list(|address| address.host().to_owned()),
        list(|address| address.port().to_string()),
        login.user(),
        login.password().reveal().replace('\\', "\\\\").replace('\'', "\\'"),
    );
    primary.alter_system("primary_conninfo", &conninfo).await?;
    Ok(primary.alter_system("primary_slot_name", &source_name().slot_name()).await?)
}
