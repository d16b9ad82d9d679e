//! Backup and restore tests against a real S3 server (MinIO). `make test-s3` runs them.

use quorate_backup::retention::{self, RetentionRules};
use quorate_backup::wal::{self, WalFetcher, WalSource, WalUploader};
use quorate_backup::{Error, Keys, RepositoryConfig, RepositoryOwner};
use quorate_servers::minio::{KMS_KEY, Minio, SECRET};
use quorate_types::Lsn;

use super::*;

const SEGMENT_BYTES: u64 = 16 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;

fn start() -> (Minio, RepositoryConfig) {
    let minio = Minio::start(quorate_testkit::port::free_port());
    let config = RepositoryConfig {
        address: "s3://company-backups/quorate".to_owned(),
        endpoint: Some(format!("http://127.0.0.1:{}", minio.port)),
        account: Some("quorate".to_owned()),
        secret: Some(SECRET.to_owned()),
        ..RepositoryConfig::default()
    };
    (minio, config)
}

fn open(config: &RepositoryConfig) -> Repositories {
    Repositories::open(std::slice::from_ref(config), 1).unwrap().with_prefix("main/7")
}

fn flush_lsn(server: &Postgres) -> Lsn {
    server.psql("SELECT pg_current_wal_flush_lsn()").parse().unwrap()
}

/// Takes two base backups with WAL around them, expires the first, and restores to the end of the
/// WAL. Returns the writer's repository and the number of backups that it still has.
async fn back_up_expire_and_restore(config: &RepositoryConfig) -> (Repositories, usize) {
    let server = Postgres::primary();
    let [cluster, system, control_plane] = ["main", "7", "test"].map(str::to_owned);
    let repositories =
        open(config).claim(RepositoryOwner { cluster, system, control_plane }).await.unwrap();
    let cipher = Keys::open(&repositories, &[b"secret"]).await.unwrap().cipher();
    let source = WalSource {
        wal: server.data.join("pg_wal"),
        user: quorate_postgres::process::os_user::OsUser::resolve(None).unwrap(),
        segment_bytes: SEGMENT_BYTES,
    };
    server.psql("SELECT pg_create_physical_replication_slot('keeps_wal', true)");
    let uploader = WalUploader::start(
        repositories.clone(),
        cipher.clone(),
        source,
        Timeline(1),
        flush_lsn(&server),
    );
    let mut uploader = uploader.await.unwrap();
    let store = TestRepository { repositories, cipher, ..TestRepository::new() };
    let mut write = async |sql: &str| {
        server.psql(sql);
        let end = flush_lsn(&server);
        while uploader.archived_lsn() < end {
            uploader.upload_next(end).await.unwrap();
        }
    };
    write("CREATE TABLE t AS SELECT g, md5(g::text) FROM generate_series(1, 50000) g").await;
    store.take_backup(&backup_job(&server), &server).await.unwrap();
    write("UPDATE t SET md5 = 'between' WHERE g % 1000 = 0").await;
    let second = store.take_backup(&backup_job(&server), &server).await.unwrap();
    write("DELETE FROM t WHERE g % 7 = 0; CREATE TABLE only_in_wal AS SELECT * FROM t LIMIT 99")
        .await;

    // The first round marks, the second deletes.
    for days in [100, 102] {
        let now = WallMillis(wal::now().0 + days * DAY_MS);
        retention::expire_backups(
            &store.repositories,
            &store.cipher,
            &RetentionRules::default(),
            now,
        )
        .await
        .unwrap();
    }
    let duplicate =
        store.repositories.create(&format!("backup/{}", second.id), "other".into()).await;
    assert!(matches!(duplicate, Err(Error::Conflict { .. })), "{duplicate:?}");
    assert_eq!(store.repositories.health()[0].failure, None);

    // The restore shares nothing with the writer but the repository and the secret.
    let repositories = open(config);
    let reader = TestRepository {
        cipher: Keys::open(&repositories, &[b"secret"]).await.unwrap().cipher(),
        repositories,
        ..TestRepository::new()
    };
    let wal = create_server_dir(server.root.path().join("fetched"));
    let spool = reader.dir.path().to_owned();
    let fetcher = WalFetcher::new(
        reader.repositories.clone(),
        reader.cipher.clone(),
        Timeline(1),
        SEGMENT_BYTES,
        spool,
    );
    let mut fetcher = fetcher.await.unwrap();
    for number in second.start.0 / SEGMENT_BYTES..uploader.archived_lsn().0.div_ceil(SEGMENT_BYTES)
    {
        let name = format!("{:08X}{number:016X}", 1);
        let segment = fetcher.get(&name).await.unwrap().expect("the segment is archived");
        std::fs::write(wal.join(name), std::fs::read(segment).unwrap()).unwrap();
    }
    let mut job = restore_job(&server, &second, server.root.path().join("restored"));
    job.recovery.as_mut().unwrap().command = format!("cp {}/%f %p", wal.display());
    reader.restore(&job).await.unwrap();
    assert_eq!(start_and_verify(&server, job.data), table_digests(&server));
    (store.repositories, reader.repositories.list("backup", "").await.unwrap().len())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-s3"]
async fn a_bucket_with_object_lock_and_sse_kms_in_virtual_hosted_style() {
    let (minio, config) = start();
    minio.mc("mb --with-lock local/company-backups");
    minio.mc("retention set --default compliance 1d local/company-backups");
    minio.add_user(true);
    let config = RepositoryConfig {
        endpoint: Some(format!("http://localhost:{}", minio.port)),
        virtual_hosted: true,
        kms_key_id: Some(KMS_KEY.to_owned()),
        ..config
    };
    let (repositories, backups) = back_up_expire_and_restore(&config).await;
    assert_eq!((backups, repositories.warnings()), (1, Vec::new()));
    let folder = "local/company-backups/quorate/main/7";
    let versions = minio.mc(&format!("ls --versions --json {folder}/backup/"));
    assert!(versions.contains("\"isDeleteMarker\":true"), "{versions}");
    let object = minio.mc(&format!("stat --json {folder}/id"));
    assert!(object.contains(KMS_KEY) && object.contains("COMPLIANCE"), "{object}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-s3"]
async fn a_user_that_may_not_delete_with_sse_s3() {
    let (minio, config) = start();
    minio.mc("mb local/company-backups");
    minio.add_user(false);
    let config = RepositoryConfig {
        server_side_encryption: Some("AES256".to_owned()),
        storage_class: Some("REDUCED_REDUNDANCY".to_owned()),
        ..config
    };
    let (repositories, backups) = back_up_expire_and_restore(&config).await;
    assert_eq!((backups, repositories.warnings().len()), (2, 1));
    let object = minio.mc("stat --json local/company-backups/quorate/main/7/id");
    assert!(object.contains("AES256") && object.contains("REDUCED_REDUNDANCY"), "{object}");

    // Another host, whose credentials may delete, completes the expiry.
    let admin = open(&RepositoryConfig { account: Some("admin".to_owned()), ..config });
    let cipher = Keys::open(&admin, &[b"secret"]).await.unwrap().cipher();
    let now = WallMillis(wal::now().0 + 103 * DAY_MS);
    retention::expire_backups(&admin, &cipher, &RetentionRules::default(), now).await.unwrap();
    assert_eq!(admin.list("backup", "").await.unwrap().len(), 1);
}
