//! Runs Patroni with etcd, with their default timing, as the reference for the idle measurement.

use std::path::Path;

use quorate_bench::hosts::VirtualHosts;
use quorate_bench::patroni::Patroni;
use quorate_bench::system::{HaSystem, SERVERS, wait_until_stable};
use quorate_harness::{PrivateNetwork, Proc, process};
use tokio::sync::oneshot;

/// Directory into which `scripts/get-ha-systems.sh`, run by root, installs the programs.
const PROGRAMS: &str = "/var/cache/quorate/peers";

/// The names and processes of one host, without PostgreSQL.
pub type HostProcesses = Vec<(&'static str, Proc)>;

/// Three hosts with Patroni and etcd, on a thread with its own network namespace.
pub struct ReferenceCluster {
    pub hosts: Vec<HostProcesses>,
    stop: oneshot::Sender<()>,
    thread: std::thread::JoinHandle<bool>,
}

impl ReferenceCluster {
    /// Starts the cluster and waits until both standbys are streaming.
    pub async fn start() -> Result<ReferenceCluster, &'static str> {
        if !nix::unistd::geteuid().is_root() {
            return Err("its hosts require root");
        }
        if !Path::new(PROGRAMS).join("made").exists() {
            return Err("it is not installed; run scripts/get-ha-systems.sh");
        }
        let (ready, hosts) = oneshot::channel::<Vec<HostProcesses>>();
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = std::thread::spawn(move || {
            PrivateNetwork::run(SERVERS, move |network| async move {
                let hosts = VirtualHosts::start(network, PROGRAMS.into());
                let patroni = Patroni::set_up(hosts, false).await;
                drop(wait_until_stable(&patroni).await);
                let _ = ready.send((0..SERVERS).map(|i| processes(patroni.hosts(), i)).collect());
                let _ = stopped.await;
            })
        });
        let hosts = hosts.await.map_err(|_| "it did not start")?;
        let cluster = ReferenceCluster { hosts, stop, thread };
        let has = |host: &HostProcesses, name: &str| host.iter().any(|(found, _)| *found == name);
        if !cluster.hosts.iter().all(|host| has(host, "patroni") && has(host, "etcd")) {
            cluster.stop();
            return Err("its processes were not found");
        }
        Ok(cluster)
    }

    /// Stops all processes of the cluster.
    pub fn stop(self) {
        drop(self.stop);
        let _ = self.thread.join();
    }
}

/// Finds Patroni and etcd of host `i` by the paths in their command lines.
fn processes(hosts: &VirtualHosts, i: usize) -> HostProcesses {
    let path = |name: &str| hosts.host_dir(i).join(name).display().to_string();
    let programs = [("patroni", path("patroni.yml")), ("etcd", path("etcd"))];
    let identify = |process: Proc| {
        let title = process.title();
        let (name, _) = programs.iter().find(|(_, path)| title.contains(path.as_str()))?;
        (!title.starts_with("nsenter")).then_some((*name, process))
    };
    process::all().into_iter().filter_map(identify).collect()
}
