//! Tests the DNS cache while the resolver is unreachable.

#![allow(clippy::disallowed_methods)] // a test of the real resolver

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use quorate_host::resolver;

/// Environment variable that passes the node's state directory to the child process.
const CHILD_DIR_ENV: &str = "QUORATE_TEST_NAMES";
const TEST_NAME: &str = "names::cached_names_resolve_while_dns_is_unreachable";
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A node caches host names and restarts after the resolver has become unreachable. It can still
/// bind and connect to those names. A name that was never resolved fails.
#[test]
fn cached_names_resolve_while_dns_is_unreachable() {
    if let Some(dir) = std::env::var_os(CHILD_DIR_ENV) {
        return run_child(Path::new(&dir));
    }
    quorate_testkit::Capability::Mounts.require();
    let temporary = tempfile::tempdir().unwrap();
    let at = |name: &str| temporary.path().join(name);
    // No name server listens on this address.
    let conf = "nameserver 127.0.0.7\noptions timeout:1 attempts:1\n";
    std::fs::write(at("resolv.conf"), conf).unwrap();
    for known in ["db.test", ""] {
        std::fs::write(at("hosts"), format!("127.0.0.1 localhost {known}\n")).unwrap();
        let files = [(at("hosts"), "/etc/hosts"), (at("resolv.conf"), "/etc/resolv.conf")];
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", TEST_NAME, "--nocapture"]).env(CHILD_DIR_ENV, temporary.path());
        // SAFETY: the closure makes only system calls, and the paths were allocated before the
        // fork.
        unsafe {
            command.pre_exec(move || {
                unshare(CloneFlags::CLONE_NEWNS)?;
                let none: Option<&str> = None;
                mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
                for (from, to) in &files {
                    mount(Some(from), *to, none, MsFlags::MS_BIND, none)?;
                }
                Ok(())
            });
        }
        let output = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{known:?}: {stderr}");
    }
}

fn run_child(dir: &Path) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        resolver::enable_persistence(dir);
        let listener = quorate_net::bind("db.test:0").await.unwrap();
        let address = format!("db.test:{}", listener.address.port());
        let reached = async {
            let all = resolver::resolve_socket_addrs(&address).await?;
            tokio::net::TcpStream::connect(all.as_slice()).await
        };
        tokio::time::timeout(TEST_TIMEOUT, reached).await.unwrap().unwrap();
        assert!(resolver::resolve_host("never.test").await.is_err());
        let saved = async {
            let file = dir.join(resolver::CACHE_FILE);
            while !std::fs::read_to_string(&file).is_ok_and(|text| text.contains("db.test")) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, saved).await.unwrap();
    });
}
