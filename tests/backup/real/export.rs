//! Tests that an exported backup can be restored with only tar and PostgreSQL.

use std::fs::File;
use std::process::Command;
use std::sync::Arc;

use quorate_backup::export::{self, ExportRange, WalExport};
use quorate_backup::repositories::OpenRepository;
use quorate_backup::wal::{WalSource, WalUploader};
use quorate_backup::{Keys, Repositories, base};
use quorate_servers::archived_postgres::{Postgres, create_server_dir, path_str};
use quorate_types::{Lsn, Timeline};

use crate::{backup_job, start_and_verify, table_digests};

const SEGMENT_BYTES: u64 = 16 << 20;

fn flush_lsn(server: &Postgres) -> Lsn {
    server.psql("SELECT pg_current_wal_flush_lsn()").parse().expect("parse the LSN")
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_alone_restores_an_exported_backup_and_its_wal() {
    let server = Postgres::primary();
    let at = |name: &str| create_server_dir(server.root.path().join(name));
    let repository_dir = at("repository");
    let repositories = Repositories::directory(&repository_dir).unwrap();
    let keys = Keys::open(&repositories, &[b"secret"]).await.unwrap();
    let opened = OpenRepository { cipher: keys.cipher(), repositories, keys };
    let take = async || {
        let (job, client) = (backup_job(&server), server.client().await);
        base::take_backup(&job, client, &opened.repositories, &opened.cipher, &Arc::default())
            .await
            .unwrap()
    };
    let tablespace = at("tablespace");
    server.psql("SELECT pg_create_physical_replication_slot('keep_wal', true)");
    server.psql(&format!("CREATE TABLESPACE elsewhere LOCATION '{}'", tablespace.display()));
    server.psql(
        "CREATE TABLE large AS SELECT g, md5(g::text) FROM generate_series(1, 100000) g;
         CREATE TABLE outside TABLESPACE elsewhere AS SELECT generate_series(1, 1000) g",
    );
    let long_name = "n".repeat(200);
    std::fs::write(server.data.join(&long_name), "kept").unwrap();
    take().await;
    // The second backup references blocks in the packs of both backups.
    server.psql("UPDATE large SET md5 = 'changed' WHERE g % 5000 = 0");
    let second = take().await;
    let at_backup = table_digests(&server);
    server.psql(
        "INSERT INTO outside VALUES (-1); SELECT pg_switch_wal(); DELETE FROM large WHERE g < 9",
    );
    let (at_end, end) = (table_digests(&server), flush_lsn(&server));

    let export = async |name: &str| {
        let file = File::create(server.root.path().join(name)).unwrap();
        export::archive(&opened, &second.id, file, &Arc::default()).await.map(drop)
    };
    let without_wal = export("early.tar").await;
    assert!(matches!(without_wal, Err(export::Error::MissingWal { .. })), "{without_wal:?}");

    let source = WalSource {
        wal: server.data.join("pg_wal"),
        user: quorate_postgres::process::os_user::OsUser::resolve(None).unwrap(),
        segment_bytes: SEGMENT_BYTES,
    };
    let (repositories, cipher) = (opened.repositories.clone(), opened.cipher.clone());
    let mut uploader =
        WalUploader::start(repositories, cipher, source, Timeline(1), second.start).await.unwrap();
    while uploader.archived_lsn() < end {
        uploader.upload_next(end).await.unwrap();
    }
    export("backup.tar").await.unwrap();
    let segment_bytes =
        export::segment_bytes(&opened.repositories, &opened.cipher, &second.id).await.unwrap();
    assert_eq!(segment_bytes, SEGMENT_BYTES);
    let range = ExportRange { timeline: Timeline(1), from: second.start, to: None, segment_bytes };
    let archived = opened.wal_ranges(None).await.unwrap();
    let beyond =
        WalExport::segments(&opened, ExportRange { to: Some(Lsn(end.0 + 1)), ..range }, &archived)
            .await;
    assert!(beyond.unwrap_err().to_string().contains(&format!("to {end}")));
    let (mut wal, segments) =
        (WalExport::segments(&opened, range, &archived).await.unwrap(), at("segments"));
    while let Some((name, mut file)) = wal.next().await.unwrap() {
        std::io::copy(&mut file, &mut File::create(segments.join(name)).unwrap()).unwrap();
    }

    let oldest_pack = opened.repositories.list("pack", "").await.unwrap().remove(0);
    std::fs::write(repository_dir.join(oldest_pack.name), vec![0; oldest_pack.bytes as usize])
        .unwrap();
    let damaged = export("damaged.tar").await;
    assert!(matches!(damaged, Err(export::Error::Repository(_))), "{damaged:?}");

    server.stop();
    for removed in [&server.data, &tablespace, &repository_dir] {
        std::fs::remove_dir_all(removed).unwrap();
    }
    let unpack = |name: &str| {
        let (data, archive) = (at(name), server.root.path().join("backup.tar"));
        let tar =
            Command::new("tar").args(["-xf", path_str(&archive), "-C", path_str(&data)]).output();
        let tar = tar.expect("tar");
        assert!(tar.status.success() && tar.stderr.is_empty(), "{tar:?}");
        assert_eq!(std::fs::read(data.join(&long_name)).unwrap(), b"kept");
        data
    };
    assert_eq!(start_and_verify(&server, unpack("as-it-was")), at_backup);
    let data = unpack("replayed");
    let settings =
        format!("restore_command = 'cp {}/%f %p'\nmax_worker_processes = 8\n", segments.display());
    std::fs::write(data.join("postgresql.auto.conf"), settings).unwrap();
    std::fs::write(data.join("recovery.signal"), "").unwrap();
    assert_eq!(start_and_verify(&server, data), at_end);
}
