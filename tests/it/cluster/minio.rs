//! A cluster that backs up to a real S3 server, from the configuration file to a restore. `make
//! test-s3` runs this.

use quorate_harness::{Cluster, Options, config, free_port, restored};
use quorate_servers::minio::{KMS_KEY, Minio, SECRET};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-s3"]
async fn a_locked_bucket_restores_on_another_machine() {
    let minio = Minio::start(free_port());
    minio.mc("mb --with-lock local/company-backups");
    minio.mc("retention set --default compliance 1d local/company-backups");
    minio.add_user(false);
    let dir = restored::repository_dir();
    let credentials = dir.path().join("credentials");
    let profiles = format!(
        "[default]\naws_access_key_id = other\naws_secret_access_key = other\naws_session_token = other\n\
         [backup]\naws_access_key_id = quorate\naws_secret_access_key = {SECRET}\n"
    );
    config::write_file(&credentials, &profiles, 0o600);
    let backup = format!(
        "[backup]\nevery_hours = 0\nverify_days = 0\n[[backup.site]]\naddress = \"s3://company-backups/quorate\"\n\
         endpoint = \"http://localhost:{}\"\nvirtual_hosted = true\nsecret_file = {credentials:?}\n\
         profile = \"backup\"\nkms_key_id = \"{KMS_KEY}\"\nappend_only = true",
        minio.port
    );
    let options = Options { nodes: 1, member: vec![backup.clone()], ..Options::default() };
    let cluster = Cluster::start("a_locked_bucket", &options).await;
    let conn = cluster.superuser(0).await;
    conn.must("CREATE TABLE t AS SELECT g, md5(g::text) FROM generate_series(1, 20000) g").await;
    let file = cluster.nodes[0].config();
    let take = ["backup", "now", "--fast", "--config", file.to_str().expect("UTF-8")];
    cluster.must(&take).await;
    conn.must("DELETE FROM t WHERE g % 7 = 0").await;
    let expected = restored::checksums(&conn).await;
    restored::wait_for_archive(&cluster).await;
    cluster.nodes[0].kill_everything().await;

    restored::restore(&cluster, dir.path(), &backup).await;
    let data = dir.path().join("restored");
    assert_eq!(restored::checksums_in(data.to_str().expect("UTF-8")), expected);
}
