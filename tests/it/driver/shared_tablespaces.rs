//! Members on one host neither delete nor choose each other's tablespace directories.

use std::collections::BTreeMap;
use std::fs;

use quorate_agent::driver::DataStorage;
use quorate_postgres::data_dir::copy_cleanup::CopyDirsGuard;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use quorate_types::WallMillis;

use super::harness::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_last_user_deletes_a_tablespace() {
    let (env, user) = (DriverEnv::new(), OsUser::resolve(None).unwrap());
    let (a, ..) = first_primary(&env).await;
    let (own, at) = (&a.settings.layout, WallMillis(1));
    let other = own.with_pgdata(&own.pgdata.with_file_name("other"));
    let space = own.pgdata.with_file_name("disk").join("space");
    for dir in [space.parent().unwrap(), &space] {
        files::ensure_dir(dir, 0o700, &user).unwrap();
    }
    let create = format!("CREATE TABLESPACE s LOCATION '{}'", space.display());
    a.session().query(&create).await.unwrap();
    let has_files = || space.read_dir().unwrap().next().is_some();
    let share = || {
        for dir in ["global", "pg_tblspc"] {
            fs::create_dir_all(other.pgdata.join(dir)).unwrap();
        }
        for file in ["PG_VERSION", "global/pg_control"] {
            fs::write(other.pgdata.join(file), fs::read(own.pgdata.join(file)).unwrap()).unwrap();
        }
        std::os::unix::fs::symlink(&space, other.pgdata.join("pg_tblspc/16400")).unwrap();
        other.register_tablespaces(&user);
    };
    let discard = |member: &Layout| {
        let aside = member.set_aside(at, "replaced").unwrap().unwrap();
        member.remove_data(&aside, &user).unwrap();
    };

    share();
    assert!(other.tablespace_sharer(&user).is_some() && own.tablespace_sharer(&user).is_none());
    discard(&other);
    assert!(has_files(), "a running server uses it");

    a.db.scan_disks().await.unwrap();
    a.kill_and_prove().await;
    share();
    discard(&other);
    assert!(has_files(), "a stopped member uses it");

    share();
    discard(own);
    assert!(has_files());
    discard(&other);
    assert!(!has_files());

    let source = BTreeMap::from([(16_400, space.clone())]);
    let allocate = |member| CopyDirsGuard::new(member, None, None, &source, at, &user).unwrap();
    let (first, second) = (allocate(own), allocate(&other));
    assert!(first.tablespaces[0].1 == space && second.tablespaces[0].1 != space);
    drop(first);
    assert_eq!(allocate(&other).tablespaces[0].1, space);
}
