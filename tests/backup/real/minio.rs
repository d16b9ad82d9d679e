//! Backup and restore tests against a real S3 server (MinIO). `make test-s3` runs them.

use quorate_backup::log::{self, Gatherer, Shipper, Source};
use quorate_backup::retention::{self, Rules};
use quorate_backup::{Error, Keys, Owner, Place};
use quorate_servers::minio::{KMS_KEY, Minio, SECRET};
use quorate_types::Lsn;

use super::*;

const SEGMENT_BYTES: u64 = 16 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;

fn start() -> (Minio, Place) {
    let minio = Minio::start(quorate_testkit::port::free_port());
    let place = Place {
        address: "s3://company-backups/quorate".to_owned(),
        endpoint: Some(format!("http://127.0.0.1:{}", minio.port)),
        account: Some("quorate".to_owned()),
        secret: Some(SECRET.to_owned()),
        ..Place::default()
    };
    (minio, place)
}

fn open(place: &Place) -> Sites {
    Sites::open(std::slice::from_ref(place), 1).unwrap().below("main/7")
}

fn flushed(server: &Postgres) -> Lsn {
    server.ask("SELECT pg_current_wal_flush_lsn()").parse().unwrap()
}

/// Takes two base backups with WAL around them, expires the first, and restores to the end of the WAL. Returns the
/// writer's repository and the number of backups that it still has.
async fn back_up_expire_and_restore(place: &Place) -> (Sites, usize) {
    let server = Postgres::primary();
    let [cluster, system, control_plane] = ["main", "7", "test"].map(str::to_owned);
    let sites = open(place).claim(Owner { cluster, system, control_plane }).await.unwrap();
    let seal = Keys::open(&sites, &[b"secret"]).await.unwrap().seal();
    let source = Source {
        wal: server.data.join("pg_wal"),
        user: quorate_postgres::os_user::OsUser::resolve(None).unwrap(),
        segment_bytes: SEGMENT_BYTES,
    };
    server.ask("SELECT pg_create_physical_replication_slot('keeps_wal', true)");
    let shipper =
        Shipper::begin(sites.clone(), seal.clone(), source, Timeline(1), flushed(&server));
    let mut shipper = shipper.await.unwrap();
    let store = Store { sites, seal, ..Store::new() };
    let mut write = async |sql: &str| {
        server.ask(sql);
        let end = flushed(&server);
        while shipper.until() < end {
            shipper.ship(end).await.unwrap();
        }
    };
    write("CREATE TABLE t AS SELECT g, md5(g::text) FROM generate_series(1, 50000) g").await;
    store.take(&backup(&server), &server).await.unwrap();
    write("UPDATE t SET md5 = 'between' WHERE g % 1000 = 0").await;
    let second = store.take(&backup(&server), &server).await.unwrap();
    write("DELETE FROM t WHERE g % 7 = 0; CREATE TABLE only_in_wal AS SELECT * FROM t LIMIT 99")
        .await;

    // The first round marks, the second deletes.
    for days in [100, 102] {
        let now = WallMillis(log::now().0 + days * DAY_MS);
        retention::tidy(&store.sites, &store.seal, &Rules::default(), now).await.unwrap();
    }
    let taken = store.sites.create(&format!("backup/{}", second.id), "other".into()).await;
    assert!(matches!(taken, Err(Error::Taken { .. })), "{taken:?}");
    assert_eq!(store.sites.health()[0].why, None);

    // The restore shares nothing with the writer but the repository and the secret.
    let sites = open(place);
    let reader = Store {
        seal: Keys::open(&sites, &[b"secret"]).await.unwrap().seal(),
        sites,
        ..Store::new()
    };
    let wal = directory(server.root.path().join("fetched"));
    let spool = reader.dir.path().to_owned();
    let gatherer =
        Gatherer::new(reader.sites.clone(), reader.seal.clone(), Timeline(1), SEGMENT_BYTES, spool);
    let mut gatherer = gatherer.await.unwrap();
    for number in second.start.0 / SEGMENT_BYTES..shipper.until().0.div_ceil(SEGMENT_BYTES) {
        let name = format!("{:08X}{number:016X}", 1);
        let segment = gatherer.get(&name).await.unwrap().expect("the segment is archived");
        std::fs::write(wal.join(name), std::fs::read(segment).unwrap()).unwrap();
    }
    let mut job = back(&server, &second, server.root.path().join("restored"));
    job.recovery.as_mut().unwrap().command = format!("cp {}/%f %p", wal.display());
    reader.restore(&job).await.unwrap();
    assert_eq!(verify(&server, job.data), content(&server));
    (store.sites, reader.sites.list("backup", "").await.unwrap().len())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-s3"]
async fn a_bucket_with_object_lock_and_sse_kms_in_virtual_hosted_style() {
    let (minio, place) = start();
    minio.mc("mb --with-lock local/company-backups");
    minio.mc("retention set --default compliance 1d local/company-backups");
    minio.add_user(true);
    let place = Place {
        endpoint: Some(format!("http://localhost:{}", minio.port)),
        virtual_hosted: true,
        kms_key_id: Some(KMS_KEY.to_owned()),
        ..place
    };
    let (sites, backups) = back_up_expire_and_restore(&place).await;
    assert_eq!((backups, sites.warnings()), (1, Vec::new()));
    let folder = "local/company-backups/quorate/main/7";
    let versions = minio.mc(&format!("ls --versions --json {folder}/backup/"));
    assert!(versions.contains("\"isDeleteMarker\":true"), "{versions}");
    let object = minio.mc(&format!("stat --json {folder}/id"));
    assert!(object.contains(KMS_KEY) && object.contains("COMPLIANCE"), "{object}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-s3"]
async fn a_user_that_may_not_delete_with_sse_s3() {
    let (minio, place) = start();
    minio.mc("mb local/company-backups");
    minio.add_user(false);
    let place = Place {
        server_side_encryption: Some("AES256".to_owned()),
        storage_class: Some("REDUCED_REDUNDANCY".to_owned()),
        ..place
    };
    let (sites, backups) = back_up_expire_and_restore(&place).await;
    assert_eq!((backups, sites.warnings().len()), (2, 1));
    let object = minio.mc("stat --json local/company-backups/quorate/main/7/id");
    assert!(object.contains("AES256") && object.contains("REDUCED_REDUNDANCY"), "{object}");

    // Another host, whose credentials may delete, completes the expiry.
    let admin = open(&Place { account: Some("admin".to_owned()), ..place });
    let seal = Keys::open(&admin, &[b"secret"]).await.unwrap().seal();
    let now = WallMillis(log::now().0 + 103 * DAY_MS);
    retention::tidy(&admin, &seal, &Rules::default(), now).await.unwrap();
    assert_eq!(admin.list("backup", "").await.unwrap().len(), 1);
}
