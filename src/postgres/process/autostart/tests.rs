//! Tests for finding, disabling and restoring the distribution's autostart.

use std::os::unix::fs::{PermissionsExt, symlink};

use super::*;

/// A fake host in a temporary directory, with systemd and a Debian cluster on `data`.
struct TestHost {
    dir: tempfile::TempDir,
    machine: HostServices,
    us: OsUser,
    postgres: OsUser,
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

impl TestHost {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let machine = HostServices {
            debian: at("etc"),
            runtime_units: at("run"),
            local_units: at("local"),
            vendor_units: vec![at("vendor")],
            systemctl: at("systemctl"),
        };
        for made in ["etc/15/shop", "run", "local", "vendor", "data", "other", "aside"] {
            std::fs::create_dir_all(at(made)).unwrap();
        }
        let us = OsUser::current().unwrap();
        let host = TestHost { machine, postgres: us.clone(), us, dir };
        let conf = format!("data_directory = '{}'\n", host.path("data").display());
        host.put("etc/15/shop/postgresql.conf", &conf);
        // A fake `systemctl` that masks units and logs its arguments.
        let script = format!(
            "#!/bin/sh\necho \"$@\" >> {0}/asked\ncase $1 in\nmask) ln -sf /dev/null {0}/local/$2;;\n\
             unmask) rm -f {0}/local/$2;;\nesac\n",
            host.dir.path().display()
        );
        host.put("systemctl", &script);
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(host.path("systemctl"), mode).unwrap();
        host
    }

    /// Sets up ownership as on Debian: we are root, and the PostgreSQL OS user owns the
    /// configuration. Returns `None` if we are not root.
    fn running_as_root() -> Option<Self> {
        let mut host = TestHost::new();
        if host.us.uid() != 0 {
            quorate_testkit::skip!("changing the owner of a file needs root");
        }
        host.postgres = OsUser::resolve(Some("nobody")).unwrap();
        set_mode(host.dir.path(), 0o755);
        for theirs in ["etc", "etc/15", "etc/15/shop", "etc/15/shop/postgresql.conf"] {
            host.chown_to_postgres(theirs);
        }
        Some(host)
    }

    fn chown_to_postgres(&self, name: &str) {
        let (uid, gid) = (Some(self.postgres.uid()), Some(self.postgres.gid()));
        std::os::unix::fs::lchown(self.path(name), uid, gid).unwrap();
    }

    fn undo(&self) {
        let script = self.path("aside").join(UNDO_SCRIPT);
        let path = format!("{}:/usr/bin:/bin", self.dir.path().display());
        let status =
            std::process::Command::new("sh").arg(script).arg("--force").env("PATH", path).status();
        assert!(status.unwrap().success());
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn put(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    fn get(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn autostarts(&self) -> Vec<String> {
        let starters = self.machine.find_autostarts(&self.path("data"), &self.postgres).unwrap();
        let short = |s: &Autostart| match s {
            Autostart::StartConf { .. } => "start.conf".to_owned(),
            Autostart::Unit { name, local } => {
                format!("{name}{}", if local.is_some() { " (local)" } else { "" })
            }
        };
        starters.iter().map(short).collect()
    }

    async fn disable_autostart(&self) -> Result<Option<String>, Error> {
        self.machine
            .disable_autostart(&self.path("data"), &self.path("aside"), &self.us, &self.postgres)
            .await
    }
}

#[test]
fn start_conf_is_read_and_written_as_debian_does() {
    for (text, mode) in [
        ("# Automatic startup configuration\n#   auto: ...\n\nauto\n", Some("auto")),
        ("manual # by hand\n", Some("manual")),
        ("# auto\n  disabled \n", Some("disabled")),
        ("", Some("auto")),
        ("root:x:0:0\n", None),
    ] {
        assert_eq!(start_conf::parse_mode(text), mode, "{text:?}");
    }
    let new = start_conf::render_disabled(Path::new("/aside\nauto"));
    let bare = |l: &&str| !l.trim().is_empty() && !l.trim_start().starts_with('#');
    assert_eq!(new.lines().filter(bare).collect::<Vec<_>>(), ["disabled"], "{new}");
}

#[tokio::test]
async fn symlinked_start_conf_leaks_nothing() {
    let Some(host) = TestHost::running_as_root() else { return };
    let start_conf = host.path("etc/15/shop/start.conf");
    host.put("secret", "auto\nroot:x\n");
    set_mode(&host.path("secret"), 0o640);
    symlink(host.path("secret"), &start_conf).unwrap();
    let error = host.disable_autostart().await.unwrap_err();
    assert!(matches!(error, Error::File(_)), "{error}");
    assert_eq!(host.path("aside").read_dir().unwrap().count(), 0);

    // A symlink to a readable file is replaced, and only the mode is saved.
    set_mode(&host.path("secret"), 0o644);
    host.disable_autostart().await.unwrap().unwrap();
    assert_eq!(host.get("secret"), "auto\nroot:x\n");
    assert!(!start_conf.is_symlink());
    let script = host.get("aside/undo.sh");
    assert!(!script.contains("root:x") && script.contains(" auto '"), "{script}");

    // Symlinks planted for the undo script.
    for planted in ["start.conf", "start.conf.undo"] {
        let planted = host.path("etc/15/shop").join(planted);
        let _ = std::fs::remove_file(&planted);
        symlink(host.path("secret"), &planted).unwrap();
    }
    host.undo();
    assert_eq!(host.get("secret"), "auto\nroot:x\n");
    assert_eq!(std::fs::read_to_string(&start_conf).unwrap(), "auto\n");
    let meta = std::fs::symlink_metadata(&start_conf).unwrap();
    let owner = std::os::unix::fs::MetadataExt::uid(&meta);
    assert!(meta.is_file() && owner == host.postgres.uid(), "{meta:?}");
}

#[tokio::test]
async fn symlinked_directory_is_not_written() {
    let Some(host) = TestHost::running_as_root() else { return };
    std::fs::rename(host.path("etc/15/shop"), host.path("victim")).unwrap();
    std::os::unix::fs::chown(host.path("victim"), Some(0), Some(0)).unwrap();
    symlink(host.path("victim"), host.path("etc/15/shop")).unwrap();
    let before = host.path("victim").read_dir().unwrap().count();
    let error = host.disable_autostart().await.unwrap_err();
    assert!(matches!(error, Error::Blocked { .. }), "{error}");
    // The symlink could appear between the check and the write.
    let path = host.path("etc/15/shop/start.conf");
    start_conf::disable(&path, Path::new("/undo"), &host.postgres).unwrap_err();
    assert_eq!(host.path("victim").read_dir().unwrap().count(), before);
    // A root-owned directory below another user's is unsafe for root, and that user cannot write
    // it.
    let writer = |dir: &str| {
        start_conf::writer_for(&host.machine.debian, &host.path(dir), &host.us, &host.postgres)
    };
    std::fs::create_dir(host.path("etc/15/roots")).unwrap();
    assert_eq!(writer("etc/15/roots"), None);
    for dir in ["etc", "etc/15"] {
        std::os::unix::fs::chown(host.path(dir), Some(0), Some(0)).unwrap();
    }
    assert_eq!(writer("etc/15/roots"), Some(&host.us));
    assert_eq!(writer("etc/15/shop"), None);
}

#[test]
fn fifo_does_not_block() {
    let host = TestHost::new();
    let pipe = host.path("etc/15/shop/start.conf");
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert!(host.machine.find_autostarts(&host.path("data"), &host.postgres).is_err());
}

#[test]
fn finds_debian_cluster_by_data_directory() {
    let host = TestHost::new();
    let name = |data: &str| {
        host.machine.debian(&host.path(data)).unwrap().first().map(DebianCluster::unit)
    };
    assert_eq!(name("data").as_deref(), Some("postgresql@15-shop.service"));
    assert_eq!(name("other"), None);
    // Through a symlink to the directory.
    symlink(host.path("data"), host.path("link")).unwrap();
    assert!(name("link").is_some());
    // Without `data_directory`, the path decides.
    host.put("etc/15/shop/postgresql.conf", "port = 5433\n");
    assert_eq!(name("data"), None);
    std::fs::create_dir_all(host.path("x/15/shop")).unwrap();
    assert!(name("x/15/shop").is_some());
}

#[test]
fn finds_units_by_data_directory() {
    let host = TestHost::new();
    let data = host.path("data").display().to_string();
    host.put("vendor/postgresql@.service", "");
    host.put("etc/15/shop/start.conf", "auto\n");
    assert_eq!(host.autostarts(), ["start.conf", "postgresql@15-shop.service"]);
    host.put("etc/15/shop/start.conf", "disabled\n");
    symlink("/dev/null", host.path("local/postgresql@15-shop.service")).unwrap();
    assert_eq!(host.autostarts(), Vec::<String>::new());

    let red_hat = "[Service]\nEnvironment=PGDATA=/nonexistent/data/\n\
                   ExecStartPre=/usr/libexec/check ${PGDATA}\nExecStart=/usr/bin/postmaster -D ${PGDATA}\n";
    host.put("vendor/postgresql.service", red_hat);
    assert_eq!(
        host.autostarts(),
        Vec::<String>::new(),
        "units of another data directory are ignored"
    );
    std::fs::create_dir(host.path("local/postgresql.service.d")).unwrap();
    let drop_in = format!("[Service]\nEnvironment=\"PGDATA={data}/\"\n");
    host.put("local/postgresql.service.d/10.conf", &drop_in);
    assert_eq!(host.autostarts(), ["postgresql.service"]);
    let other = format!("[Service]\nExecStart=-/usr/bin/pg_ctl -D {data} \\\n -w start\n");
    host.put("local/mine.service", &other);
    assert_eq!(host.autostarts(), ["mine.service (local)", "postgresql.service"]);
    // Units that use the directory for something else, and an alias.
    host.put("vendor/save.service", &format!("[Service]\nExecStart=/bin/tar c {data}\n"));
    let reload = format!("[Service]\nExecStart=/usr/bin/pg_ctl -D {data} reload\n");
    host.put("vendor/reload.service", &reload);
    symlink(host.path("vendor/postgresql.service"), host.path("local/db.service")).unwrap();
    assert_eq!(host.autostarts().len(), 2);
    // Without systemd no unit starts anything.
    std::fs::remove_dir(host.path("run")).unwrap();
    assert_eq!(host.autostarts(), Vec::<String>::new());
}

#[test]
fn drop_ins_are_applied_as_systemd_does() {
    let host = TestHost::new();
    std::fs::remove_dir_all(host.path("etc")).unwrap();
    let (data, other) = (host.path("data"), host.path("other"));
    let (data, other) = (data.display(), other.display());
    for dir in ["vendor/pg.service.d", "local/pg.service.d", "local/service.d"] {
        std::fs::create_dir(host.path(dir)).unwrap();
    }
    let unit = format!(
        "[Unit]\nExecStart=/x\n[Service]\n# ExecStart=/y\nEnvironment=A=b PGDATA={data}\n\
         ExecStart=/usr/bin/postmaster -D \\\n# a comment\n  ${{PGDATA}}\n"
    );
    host.put("vendor/pg.service", &unit);
    let on = |what: &str| assert_eq!(host.autostarts(), ["pg.service"], "{what}");
    let off = |what: &str| assert_eq!(host.autostarts(), Vec::<String>::new(), "{what}");
    on("the unit alone");
    let moved = format!("[Service]\nEnvironment=PGDATA={other}\n");
    host.put("vendor/pg.service.d/20.conf", &moved);
    off("the last one counts");
    symlink("/dev/null", host.path("local/pg.service.d/20.conf")).unwrap();
    on("a drop-in is hidden by one of its name");
    host.put("local/service.d/30.conf", &moved);
    off("a drop-in for all services");
    host.put("vendor/pg.service.d/40.conf", &format!("[Service]\nEnvironment=PGDATA={data}/\n"));
    on("in the order of names");
    host.put("local/pg.service.d/50.conf", "[Service]\nExecStart=\nExecStart=/bin/true\n");
    off("the list of commands is begun anew");
    host.put("local/pg.service.d/50.conf", "[Service]\nEnvironment=\n");
    off("the environment is begun anew");
    host.put("local/pg.service.d/50.conf", "");
    on("an empty one");
    // A runtime mask lasts only until reboot.
    symlink("/dev/null", host.path("run/pg.service")).unwrap();
    on("a mask that ends is none");
    symlink("/dev/null", host.path("local/pg.service")).unwrap();
    off("a mask");
}

#[test]
fn finds_symlinked_unit() {
    let host = TestHost::new();
    std::fs::remove_dir_all(host.path("etc")).unwrap();
    let text = format!("[Service]\nExecStart=/x/postgres -D {}\n", host.path("data").display());
    host.put("other/mine.service", &text);
    symlink(host.path("other/mine.service"), host.path("local/mine.service")).unwrap();
    assert_eq!(host.autostarts(), ["mine.service (local)"]);
    // A dangling symlink is not a unit.
    std::fs::remove_file(host.path("other/mine.service")).unwrap();
    assert_eq!(host.autostarts(), Vec::<String>::new());
}

#[tokio::test]
async fn disables_all_debian_clusters_on_the_directory() {
    quorate_testkit::Capability::Root.require();
    let host = TestHost::new();
    std::fs::create_dir(host.path("etc/15/twin")).unwrap();
    host.put("etc/15/twin/postgresql.conf", &host.get("etc/15/shop/postgresql.conf"));
    host.put("vendor/postgresql@.service", "");
    assert_eq!(host.autostarts().len(), 4, "{:?}", host.autostarts());
    host.disable_autostart().await.unwrap().unwrap();
    assert_eq!(host.autostarts(), Vec::<String>::new());
    host.undo();
    for cluster in ["shop", "twin"] {
        // The file did not exist before.
        assert!(!host.path("etc/15").join(cluster).join("start.conf").exists());
    }
    // An unparsable configuration could also name this directory.
    host.put("etc/15/twin/postgresql.conf", "= 3\n");
    let error = host.machine.find_autostarts(&host.path("data"), &host.postgres).unwrap_err();
    assert!(matches!(error, Error::Undetermined { .. }), "{error}");
}

#[tokio::test]
async fn blocked_disable_changes_nothing() {
    let host = TestHost::new();
    let text = format!("[Service]\nExecStart=/x/postgres -D {}\n", host.path("data").display());
    host.put("local/mine.service", &text);
    host.put("etc/15/shop/start.conf", "auto\n");
    let error = host.disable_autostart().await.unwrap_err();
    assert!(error.to_string().contains("systemctl disable mine.service"), "{error}");
    assert_eq!(host.get("etc/15/shop/start.conf"), "auto\n");
}

#[test]
fn missing_privileges_give_a_hint() {
    let unit = |local: Option<&str>| Autostart::Unit {
        name: "postgresql.service".to_owned(),
        local: local.map(PathBuf::from),
    };
    let us = OsUser::current().unwrap();
    let host = TestHost::new();
    let blocker = |starter: &Autostart, us: &OsUser| host.machine.disable_blocker(starter, us, us);
    let local = unit(Some("/etc/systemd/system/postgresql.service"));
    let local = blocker(&local, &us).unwrap();
    assert!(local.contains("systemctl disable postgresql.service"), "{local}");
    let start_conf =
        Autostart::StartConf { path: host.path("etc/15/shop/start.conf"), mode: Some("auto") };
    assert_eq!(blocker(&start_conf, &us), None);
    if us.uid() == 0 {
        assert_eq!(blocker(&unit(None), &us), None);
        let other = OsUser::resolve(Some("nobody")).unwrap();
        let message = blocker(&unit(None), &other).unwrap();
        assert!(message.contains("run as root: systemctl mask postgresql.service"), "{message}");
        let message = blocker(&start_conf, &other).unwrap();
        assert!(
            message.contains("user nobody") && message.contains("write `disabled`"),
            "{message}"
        );
    } else {
        quorate_testkit::skip_part!("switching to the user nobody needs root");
    }
}

#[tokio::test]
async fn disable_and_undo_are_idempotent() {
    quorate_testkit::Capability::Root.require();
    let host = TestHost::new();
    host.put("vendor/postgresql@.service", "");
    let old = "# a comment\nauto\n";
    host.put("etc/15/shop/start.conf", old);
    let message = host.disable_autostart().await.unwrap().unwrap();
    assert!(message.contains("postgresql@15-shop.service is masked"), "{message}");
    assert!(host.get("etc/15/shop/start.conf").ends_with("\ndisabled\n"));
    assert_eq!(host.disable_autostart().await.unwrap(), None);
    assert_eq!(host.get("asked"), "mask postgresql@15-shop.service\n");
    for _ in 0..2 {
        host.undo();
        assert_eq!(host.get("etc/15/shop/start.conf"), "auto\n");
    }
    assert!(host.get("asked").ends_with("unmask postgresql@15-shop.service\n"));

    // Repeat with another mode: the new step replaces the old one.
    host.put("etc/15/shop/start.conf", "manual\n");
    host.disable_autostart().await.unwrap().unwrap();
    let lines = host.get("aside/undo.sh");
    let count = |words: &str| lines.lines().filter(|l| l.starts_with(words)).count();
    assert_eq!((count("systemctl unmask "), count("start_conf ")), (1, 1));
    host.undo();
    assert_eq!(host.get("etc/15/shop/start.conf"), "manual\n");
    // There was no file.
    std::fs::remove_file(host.path("etc/15/shop/start.conf")).unwrap();
    host.disable_autostart().await.unwrap().unwrap();
    for _ in 0..2 {
        host.undo();
        assert!(!host.path("etc/15/shop/start.conf").exists());
    }
    // The whole cluster has been removed.
    std::fs::remove_dir_all(host.path("etc/15")).unwrap();
    host.undo();
}

#[tokio::test]
async fn failed_or_ineffective_mask_is_an_error() {
    quorate_testkit::Capability::Root.require();
    let host = TestHost::new();
    host.put("vendor/postgresql@.service", "");
    let mode = std::fs::Permissions::from_mode(0o755);
    host.put("systemctl", "#!/bin/sh\necho Access denied >&2\nexit 1\n");
    std::fs::set_permissions(host.path("systemctl"), mode).unwrap();
    let error = host.disable_autostart().await.unwrap_err();
    assert!(matches!(&error, Error::Mask { done, .. } if !done.is_empty()), "{error}");
    let error = error.to_string();
    assert!(error.contains("undo.sh"), "{error}");
    assert!(error.contains("Access denied") && error.contains("run as root"), "{error}");
    host.put("systemctl", "#!/bin/sh\n");
    let error = host.disable_autostart().await.unwrap_err();
    assert!(matches!(error, Error::StillEnabled { .. }), "{error}");
}
