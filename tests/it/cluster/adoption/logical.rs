//! Runs the manual's import by logical replication. A plain server stands in for the cloud service.

use std::process::Command;

use quorate_harness::{Cluster, Options, SUPERUSER_PASSWORD, postgres_program};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn documented_logical_import_works() {
    quorate_testkit::Capability::Root.require();
    let parameters = vec!["wal_level = \"logical\"".to_owned()];
    let options = Options { nodes: 2, parameters, prepared: false, ..Options::default() };
    let cluster = Cluster::start("logical_import", &options).await;
    let target = cluster.primary().await.sql();
    let mut command = Command::new("timeout");
    command.args(["300", "bash", "tests/it/cluster/adoption/logical.sh"]);
    command.arg(postgres_program("postgres").parent().expect("a directory")).arg(cluster.dir());
    command.args([&target.host, &target.port.to_string(), SUPERUSER_PASSWORD]);
    assert!(command.current_dir(env!("CARGO_MANIFEST_DIR")).status().expect("bash").success());
}
