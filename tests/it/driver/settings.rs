//! Tests of settings that a running PostgreSQL accepts but that would prevent its next start.

use std::os::unix::fs::{PermissionsExt, symlink};

use quorate_agent::driver::{
    Maintenance, MaintenanceInput, MaintenanceResult, ProcessControl, StandbyRole, StartMode,
};
use quorate_domain::state::alarm::AlarmCode;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_types::Epoch;

use super::harness::*;

fn duty_with_parameters(revision: u64, more: &[(&str, &str)]) -> MaintenanceInput {
    let mut upkeep_duty = MaintenanceInput { revision, ..maintenance_duty(&[]) };
    let pairs = more.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    upkeep_duty.spec.parameters.extend(pairs);
    upkeep_duty
}

fn has_refusal_alarm(upkeep: &MaintenanceResult) -> bool {
    upkeep.alarms.iter().any(|a| a.code == AlarmCode::ParametersRefused)
}

/// A setting that would break the next start or every new session is detected before it is written.
/// A member that was down during the change detects it before starting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_prevent_startup_are_never_written() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    let file = a.settings.layout.pgdata.join("quorate.spec.conf");
    let before = std::fs::read_to_string(&file).unwrap();
    let first = duty_with_parameters(1, &[]);
    let upkeep = retry_until_ready("maintenance", || a.db.maintain(&first)).await;
    assert!(!has_refusal_alarm(&upkeep), "{upkeep:?}");
    let libraries = upkeep.settings.libraries.unwrap();
    assert!(libraries.contains("pg_stat_statements") && !libraries.contains("nope"));

    let bad: [(&str, &str, &str); 3] = [
        ("ssl", "on", "server.crt"),
        ("session_preload_libraries", "nope", "install its package"),
        ("shared_preload_libraries", "nope", "install its package"),
    ];
    for (revision, (name, value, expected)) in (2..).zip(bad) {
        let upkeep_duty = duty_with_parameters(revision, &[(name, value)]);
        let upkeep = retry_until_ready("maintenance", || a.db.maintain(&upkeep_duty)).await;
        let refusal = upkeep.settings.refused.clone().unwrap();
        assert!(refusal.why.contains(expected), "{refusal:?}");
        assert_eq!((refusal.revision, refusal.last_good), (revision, 1));
        assert!(refusal.setting == name || name == "ssl", "{refusal:?}");
        assert!(has_refusal_alarm(&upkeep), "{upkeep:?}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), before, "{name}");
    }
    // The server keeps running and accepts valid settings.
    let fine = duty_with_parameters(
        9,
        &[("work_mem", "5MB"), ("session_preload_libraries", "auto_explain")],
    );
    retry_until_ready("maintenance", || a.db.maintain(&fine)).await;
    eventually("work_mem is applied", || async {
        let now = a.session().setting("work_mem").await.unwrap();
        (now.as_deref() == Some("5MB")).then_some(())
    })
    .await;

    a.kill_and_prove().await;
    let came = duty_with_parameters(10, &[("ssl", "on"), ("session_preload_libraries", "nope")]);
    a.db.start(&StartMode::Sealed { promise: Epoch(3) }, &came.spec).await.unwrap();
    retry_until_ready("seal", || a.db.seal(Epoch(3), &came.spec)).await;
    let upkeep = retry_until_ready("maintenance", || a.db.maintain(&came)).await;
    assert!(has_refusal_alarm(&upkeep), "{upkeep:?}");
    assert_eq!(upkeep.settings.refused.unwrap().setting, "session_preload_libraries");
    a.kill_and_prove().await;
}

/// Settings that cannot be validated are not applied and do not block a start. They are applied
/// once validation works again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unvalidated_settings_are_not_applied() {
    let env = DriverEnv::new();
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
    let (given, user) = (quorate_harness::given_bin_dir(), OsUser::resolve(None).unwrap());
    let found = Binaries::find(given.as_deref(), None, &user).await.unwrap();
    if found.major() < 15 {
        quorate_testkit::skip_version!("trial starts need PostgreSQL 15");
    }
    let (bin, marker) = (dir.path().join("bin"), dir.path().join("trouble"));
    std::fs::create_dir(&bin).unwrap();
    for entry in std::fs::read_dir(found.dir()).unwrap() {
        let program = entry.unwrap().path();
        symlink(&program, bin.join(program.file_name().unwrap())).unwrap();
    }
    // The validation run fails with "out of memory" while the marker file exists.
    let (postgres, real) = (bin.join("postgres"), found.program("postgres"));
    std::fs::remove_file(&postgres).unwrap();
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *'-C shared_memory_size'*) if [ -e {} ]; then \
         echo 'FATAL:  out of memory' >&2; exit 1; fi;; esac\nexec {} \"$@\"\n",
        marker.display(),
        real.display()
    );
    std::fs::write(&postgres, script).unwrap();
    std::fs::set_permissions(&postgres, PermissionsExt::from_mode(0o755)).unwrap();
    let mut settings = env.settings("a");
    settings.bin_dir = Some(bin);
    let (a, _, _) = init_primary(DriverMember::new(settings).await).await;
    let first = duty_with_parameters(1, &[]);
    assert!(!has_refusal_alarm(&retry_until_ready("maintenance", || a.db.maintain(&first)).await));

    let file = a.settings.layout.pgdata.join("quorate.spec.conf");
    let used = || std::fs::read_to_string(&file).unwrap().contains("work_mem = '5MB'");
    std::fs::write(&marker, "").unwrap();
    let wanted = duty_with_parameters(2, &[("work_mem", "5MB")]);
    for _ in 0..2 {
        let upkeep = retry_until_ready("maintenance", || a.db.maintain(&wanted)).await;
        assert!(has_refusal_alarm(&upkeep), "{upkeep:?}");
        assert_eq!(upkeep.settings.revision, 1);
        assert!(!used());
    }
    a.kill_and_prove().await;
    a.db.start(&StartMode::Sealed { promise: Epoch(3) }, &wanted.spec).await.unwrap();
    retry_until_ready("seal", || a.db.seal(Epoch(3), &wanted.spec)).await;
    assert!(!used());
    std::fs::remove_file(&marker).unwrap();
    eventually("the new settings are applied", || async {
        retry_until_ready("maintenance", || a.db.maintain(&wanted)).await;
        used().then_some(())
    })
    .await;
    a.kill_and_prove().await;
}
