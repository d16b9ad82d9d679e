//! Tests that an exported backup can be restored with only tar and PostgreSQL.

use std::fs::File;
use std::process::Command;
use std::sync::Arc;

use quorate_backup::export::{self, Wal, WalRange};
use quorate_backup::keep::Place;
use quorate_backup::log::{Shipper, Source};
use quorate_backup::{Keys, Sites, base};
use quorate_servers::archived_postgres::{Postgres, directory, text};
use quorate_types::{Lsn, Timeline};

use crate::{backup, content, verify};

const SEGMENT_BYTES: u64 = 16 << 20;

fn flushed(server: &Postgres) -> Lsn {
    server.ask("SELECT pg_current_wal_flush_lsn()").parse().expect("an LSN")
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_alone_restores_an_exported_backup_and_its_wal() {
    let server = Postgres::primary();
    let at = |name: &str| directory(server.root.path().join(name));
    let repository = at("repository");
    let sites = Sites::directory(&repository).unwrap();
    let keys = Keys::open(&sites, &[b"secret"]).await.unwrap();
    let place = Place { seal: keys.seal(), sites, keys };
    let take = async || {
        let (job, client) = (backup(&server), server.client().await);
        base::take(&job, client, &place.sites, &place.seal, &Arc::default()).await.unwrap()
    };
    let tablespace = at("tablespace");
    server.ask("SELECT pg_create_physical_replication_slot('keep_wal', true)");
    server.ask(&format!("CREATE TABLESPACE elsewhere LOCATION '{}'", tablespace.display()));
    server.ask(
        "CREATE TABLE large AS SELECT g, md5(g::text) FROM generate_series(1, 100000) g;
         CREATE TABLE outside TABLESPACE elsewhere AS SELECT generate_series(1, 1000) g",
    );
    let long_name = "n".repeat(200);
    std::fs::write(server.data.join(&long_name), "kept").unwrap();
    take().await;
    // The second backup references blocks in the packs of both backups.
    server.ask("UPDATE large SET md5 = 'changed' WHERE g % 5000 = 0");
    let second = take().await;
    let at_backup = content(&server);
    server.ask(
        "INSERT INTO outside VALUES (-1); SELECT pg_switch_wal(); DELETE FROM large WHERE g < 9",
    );
    let (at_end, end) = (content(&server), flushed(&server));

    let export = async |name: &str| {
        let file = File::create(server.root.path().join(name)).unwrap();
        export::archive(&place, &second.id, file, &Arc::default()).await.map(drop)
    };
    let without_wal = export("early.tar").await;
    assert!(matches!(without_wal, Err(export::Error::MissingWal { .. })), "{without_wal:?}");

    let source = Source {
        wal: server.data.join("pg_wal"),
        user: quorate_postgres::os_user::OsUser::resolve(None).unwrap(),
        segment_bytes: SEGMENT_BYTES,
    };
    let (sites, seal) = (place.sites.clone(), place.seal.clone());
    let mut shipper = Shipper::begin(sites, seal, source, Timeline(1), second.start).await.unwrap();
    while shipper.until() < end {
        shipper.ship(end).await.unwrap();
    }
    export("backup.tar").await.unwrap();
    let segment_bytes = export::segment_bytes(&place.sites, &place.seal, &second.id).await.unwrap();
    assert_eq!(segment_bytes, SEGMENT_BYTES);
    let range = WalRange { timeline: Timeline(1), from: second.start, to: None, segment_bytes };
    let beyond = Wal::segments(&place, WalRange { to: Some(Lsn(end.0 + 1)), ..range }).await;
    assert!(beyond.unwrap_err().to_string().contains(&format!("to {end}")));
    let (mut wal, segments) = (Wal::segments(&place, range).await.unwrap(), at("segments"));
    while let Some((name, mut file)) = wal.next().await.unwrap() {
        std::io::copy(&mut file, &mut File::create(segments.join(name)).unwrap()).unwrap();
    }

    let oldest_pack = place.sites.list("pack", "").await.unwrap().remove(0);
    std::fs::write(repository.join(oldest_pack.name), vec![0; oldest_pack.bytes as usize]).unwrap();
    let damaged = export("damaged.tar").await;
    assert!(matches!(damaged, Err(export::Error::Repository(_))), "{damaged:?}");

    server.stop();
    for gone in [&server.data, &tablespace, &repository] {
        std::fs::remove_dir_all(gone).unwrap();
    }
    let unpack = |name: &str| {
        let (data, archive) = (at(name), server.root.path().join("backup.tar"));
        let tar = Command::new("tar").args(["-xf", text(&archive), "-C", text(&data)]).output();
        let tar = tar.expect("tar");
        assert!(tar.status.success() && tar.stderr.is_empty(), "{tar:?}");
        assert_eq!(std::fs::read(data.join(&long_name)).unwrap(), b"kept");
        data
    };
    assert_eq!(verify(&server, unpack("as-it-was")), at_backup);
    let data = unpack("replayed");
    let settings =
        format!("restore_command = 'cp {}/%f %p'\nmax_worker_processes = 8\n", segments.display());
    std::fs::write(data.join("postgresql.auto.conf"), settings).unwrap();
    std::fs::write(data.join("recovery.signal"), "").unwrap();
    assert_eq!(verify(&server, data), at_end);
}
