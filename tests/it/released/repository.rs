//! Restores from and writes to a backup repository created by an earlier release.

use std::path::Path;
use std::process::Command;

use quorate_backup::Repositories;
use quorate_backup::member::BackupMember;
use quorate_backup::repositories::{OpenRepository, RepositoryWatch};
use quorate_backup::wal::{WalSource, WalUploader};
use quorate_harness::{HactlOutput, postgres_program, restored, write_file};
use quorate_postgres::auth::credentials::{Login, Password};
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::connection::LocalTarget;
use quorate_testkit::majors;
use quorate_types::Timeline;

use super::{read, since, unpack};

const FIXTURE_MAJOR: u32 = 15;
const UPGRADED_MAJOR: u32 = 18;
const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
pub(super) const CHECKSUM: &str =
    "SELECT count(*), md5(string_agg(t::text, ',' ORDER BY id)) FROM accounts t";

pub(super) fn has_fixture_major() -> bool {
    let version = Command::new(postgres_program("postgres")).arg("--version").output().unwrap();
    String::from_utf8_lossy(&version.stdout).contains(&format!("(PostgreSQL) {FIXTURE_MAJOR}."))
}

/// Restores with only an exported encryption key, and returns the data directory.
async fn restore(
    root: &Path,
    name: &str,
    key: &str,
    target: &[&str],
) -> Result<String, HactlOutput> {
    let path = |name: &str| root.join(name).to_str().unwrap().to_owned();
    let (config, key_file, data) = (path("restore.toml"), path("key.txt"), path(name));
    let section = format!("[backup]\n[[backup.site]]\naddress = {:?}\n", path("repository"));
    write_file(Path::new(&config), &section, 0o600);
    write_file(Path::new(&key_file), key, 0o600);
    let arguments = ["restore", "--into", &data, "--config", &config, "--key-file", &key_file];
    let answer = restored::isolated_hactl(&[&arguments, target].concat()).await;
    if answer.code == 0 { Ok(data) } else { Err(answer) }
}

fn member(root: &Path, data: &str) -> BackupMember {
    BackupMember {
        name: "b".to_owned(),
        cluster: "main".to_owned(),
        control_plane: "test".to_owned(),
        data: data.into(),
        user: OsUser::resolve(None).unwrap(),
        server: LocalTarget {
            socket_dir: data.into(),
            port: 5432,
            login: Login::new("postgres", Password::new("none").unwrap()).unwrap(),
            dbname: "postgres".to_owned(),
            fallback: LoginFallback::new(FIXTURE_MAJOR),
        },
        secrets: vec![SECRET.to_owned()],
        secret_source: None,
        status_file: root.join("backup.json"),
    }
}

/// Changes the table, archives the resulting WAL, and returns the new checksum.
async fn change_and_archive(member: &BackupMember, repository: &OpenRepository, id: u32) -> String {
    let sql = format!(
        "BEGIN; INSERT INTO accounts VALUES ({id}, 'new'); COMMIT; {CHECKSUM}; SELECT pg_current_wal_flush_lsn(); \
         SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8); \
         SELECT bytes_per_wal_segment FROM pg_control_init()"
    );
    let answer = restored::query(member.data.to_str().unwrap(), &sql);
    let [checksum, end, timeline, segment_bytes] = answer.lines().collect::<Vec<_>>()[..] else {
        panic!("{answer}")
    };
    let (end, timeline) =
        (end.parse().unwrap(), Timeline(u32::from_str_radix(timeline, 16).unwrap()));
    let source = WalSource {
        wal: member.data.join("pg_wal"),
        user: member.user.clone(),
        segment_bytes: segment_bytes.parse().unwrap(),
    };
    let uploader = WalUploader::start(
        repository.repositories.clone(),
        repository.cipher.clone(),
        source,
        timeline,
        end,
    );
    let mut uploader = uploader.await.unwrap();
    while uploader.archived_lsn() < end {
        uploader.upload_next(end).await.unwrap();
    }
    checksum.to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn format_1_supports_restore_archiving_and_key_rotation() {
    restore_archive_and_rotate("repository").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_2_supports_restore_archiving_and_key_rotation() {
    for fixture in since("c8ca20c1", "repository") {
        restore_archive_and_rotate(&fixture).await;
    }
}

/// The repository has no base backup of the new version, so the restore needs the package.
#[test]
fn upgrade_package_converts_a_restored_backup() {
    let Some(new) = majors::bin_dir(FIXTURE_MAJOR).and(majors::bin_dir(UPGRADED_MAJOR)) else {
        quorate_testkit::skip!("needs PostgreSQL {FIXTURE_MAJOR} and {UPGRADED_MAJOR}");
    };
    for fixture in since("c8ca20c1", "repository") {
        let repository_dir = restored::repository_dir();
        let root = repository_dir.path();
        unpack(&format!("{fixture}/repository.tar.gz"), root);
        unpack(&format!("{fixture}/upgrade.tar.gz"), root);
        let (config, data) = (root.join("restore.toml"), root.join("data"));
        let address = root.join("repository");
        let text = format!("secret_file = 'secret'\n[[backup.repository]]\naddress = {address:?}");
        write_file(&config, &text, 0o600);
        write_file(&root.join("secret"), SECRET, 0o600);
        let mut hactl = restored::isolated_command(quorate_harness::hactl_bin());
        hactl.args(["restore", "--config"]).arg(&config).arg("--into").arg(&data);
        hactl.arg("--bin-dir").arg(majors::bin_template(&[FIXTURE_MAJOR, UPGRADED_MAJOR]));
        let output = hactl.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let found = restored::query_with(data.to_str().unwrap(), CHECKSUM, |p| new.join(p).into());
        let checksums = read(&format!("{fixture}/checksums.txt"));
        let expected = checksums.lines().find_map(|line| line.strip_prefix("upgraded|"));
        assert_eq!(Some(found.as_str()), expected);
    }
}

async fn restore_archive_and_rotate(fixture: &str) {
    if !has_fixture_major() {
        quorate_testkit::skip_version!("the released repository needs PostgreSQL {FIXTURE_MAJOR}");
    }
    let repository_dir = restored::repository_dir();
    let root = repository_dir.path();
    unpack(&format!("{fixture}/repository.tar.gz"), root);
    let system = std::fs::read_dir(root.join("repository/main")).unwrap().next().unwrap();
    let system_id = system.unwrap().file_name().into_string().unwrap();
    let [key, checksums] = ["key", "checksums"].map(|name| read(&format!("{fixture}/{name}.txt")));
    let checksums: Vec<_> = checksums.lines().filter_map(|line| line.split_once('|')).collect();
    let [(lsn, earlier), ("latest", latest), ..] = checksums[..] else { panic!("{checksums:?}") };

    let data = restore(root, "latest", &key, &[]).await.unwrap();
    assert_eq!(restored::query(&data, CHECKSUM), latest);

    let (member, repositories) =
        (member(root, &data), Repositories::directory(&root.join("repository")).unwrap());
    let watch = RepositoryWatch::open(&member, &system_id, &repositories).await.unwrap();
    let repository = watch.repository();
    change_and_archive(&member, repository, 3001).await;
    let printed = repository.keys.export(&repository.repositories).await.unwrap();
    assert_eq!(printed, key.trim_end(), "nodes that are not upgraded yet need the same key");

    watch.rotate_key().await.unwrap();
    let checksum = change_and_archive(&member, repository, 3002).await;
    let printed = repository.keys.export(&repository.repositories).await.unwrap();
    let data = restore(root, "rotated", &printed, &[]).await.unwrap();
    assert_eq!(restored::query(&data, CHECKSUM), checksum);

    // The old key still restores older data, but is never silently used for the latest.
    let refused = restore(root, "refused", &key, &[]).await.unwrap_err();
    assert!(refused.stderr.contains("newer encryption key"), "{refused:?}");
    let data = restore(root, "earlier", &key, &["--lsn", lsn]).await.unwrap();
    assert_eq!(restored::query(&data, CHECKSUM), earlier);
}
