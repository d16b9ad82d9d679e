//! Checks a configuration against the machine: permissions, users, programs and socket path
//! lengths.
//!
//! The checks read the file system and the user database. They change nothing and wait for nothing.

use std::io::ErrorKind::NotFound;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{AccessFlags, User, access, geteuid};
use quorate_host::fs;

use crate::{
    Config, ConfigProblem, MemberConfig, PasswordRole, RUN_AS_DEFAULT, SOCKET_PATH_BYTES_MAX,
    Secret,
};

/// The longest socket name that a member's guard process creates in its directory, for checking the
/// length limit of socket paths.
const GUARD_SOCKET_FILE: &str = "guard.sock";

/// Checks `config` against this machine and the current user. Returns all problems; any of them
/// prevents `hanode` from starting.
pub fn check_machine(config: &Config) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    let secret = Secret::load(&config.secret_file);
    problems.extend(secret.as_ref().err().cloned());
    for (key, dir) in
        [("node.data_dir", &config.node.data_dir), ("node.run_dir", &config.node.run_dir)]
    {
        problems.extend(check_writable(key, dir));
    }
    for member in &config.members {
        let key = member.key();
        let guard = config.guard_dir(member).join(GUARD_SOCKET_FILE);
        problems.extend(check_socket_path("node.run_dir", &config.node.run_dir, &guard));
        let socket = member.postgres_socket();
        let socket_key = format!("{key}.socket_dir");
        problems.extend(check_socket_path(&socket_key, &member.socket_dir, &socket));
        for dir in &member.local_access.extra_socket_dirs {
            let socket = dir.join(socket.file_name().unwrap_or_default());
            problems.extend(check_socket_path(&format!("{key}.extra_socket_dirs"), dir, &socket));
        }
        problems.extend(check_run_as(member, geteuid().is_root()));
        problems.extend(check_virtual_ip(member, geteuid().is_root()));
        for (name, dir) in [("log_dir", &member.log_dir), ("socket_dir", &member.socket_dir)] {
            problems.extend(check_writable(&format!("{key}.{name}"), dir));
        }
        problems.extend(check_bin_dir(member));
        problems.extend(member.stream.as_ref().and_then(|s| member.stream_password(s).err()));
        let Ok(secret) = &secret else { continue };
        for role in [PasswordRole::Superuser, PasswordRole::Replication, PasswordRole::Rewind] {
            problems.extend(config.password(member, role, secret).err());
        }
    }
    problems.extend(crate::member::hooks::check_machine(config));
    problems
}

/// Returns problems with the members' data directories. They do not prevent startup, because other
/// nodes need this node's vote: a member waits for a missing disk and reports that.
pub fn check_data_dirs(config: &Config) -> Vec<ConfigProblem> {
    let check_member = |member: &MemberConfig| {
        let key = format!("{}.data_dir", member.key());
        check_data_dir(member).or_else(|| check_writable(&key, &member.data_dir))
    };
    config.members.iter().filter_map(check_member).collect()
}

/// Returns problems with directory repositories. They do not prevent startup: WAL is retained until
/// the repository is usable.
pub fn check_repositories(config: &Config) -> Vec<ConfigProblem> {
    let all = config.backup.iter().flat_map(|backup| &backup.repositories);
    let dirs = all.map(|repository| Path::new(&repository.address)).filter(|dir| dir.is_absolute());
    let check = |dir: &Path| {
        let point = quorate_host::mounts::missing_mount(dir)?;
        let problem = format!("the file system of {} is not mounted", point.display());
        let hint = format!("run `mount {}`", point.display());
        Some(ConfigProblem::new("backup.repository.address", dir.display(), problem, hint))
    };
    dirs.filter_map(check).collect()
}

/// Checks that this user can create entries in `dir` or in its nearest existing ancestor.
fn check_writable(key: &str, dir: &Path) -> Option<ConfigProblem> {
    let refuse =
        |problem: String, hint: String| Some(ConfigProblem::new(key, dir.display(), problem, hint));
    for at in dir.ancestors() {
        match fs::metadata(at) {
            Ok(meta) if !meta.is_dir() => {
                let hint = "choose another directory, or move that file".to_owned();
                return refuse(format!("{} is not a directory", at.display()), hint);
            }
            Ok(_) => {
                let flags = AccessFlags::W_OK | AccessFlags::X_OK;
                let e = access(at, flags).err()?;
                let hint = format!(
                    "create {} and make the user that runs hanode its owner, or choose another \
                     directory",
                    dir.display()
                );
                return refuse(format!("{} is not writable: {e}", at.display()), hint);
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(e) => {
                let hint =
                    "check that the path consists of directories that the user that runs hanode \
                     can access"
                        .to_owned();
                return refuse(format!("could not stat {}: {e}", at.display()), hint);
            }
        }
    }
    None
}

/// Checks that a Unix socket path is within the kernel's limit.
fn check_socket_path(key: &str, dir: &Path, socket: &Path) -> Option<ConfigProblem> {
    let bytes = socket.as_os_str().as_bytes().len();
    (bytes > SOCKET_PATH_BYTES_MAX).then(|| {
        let problem = format!(
            "socket path {} is too long ({bytes} bytes, maximum {SOCKET_PATH_BYTES_MAX})",
            socket.display()
        );
        ConfigProblem::new(key, dir.display(), problem, "use a directory with a shorter path")
    })
}

/// Checks that the virtual IP can be assigned: that requires root and an existing interface.
fn check_virtual_ip(member: &MemberConfig, root: bool) -> Option<ConfigProblem> {
    let virtual_ip = member.virtual_address.as_ref()?;
    let key = |name: &str| member.option_key(name);
    if !root {
        let hint = "start hanode as root, or remove the virtual IP";
        let problem = "only root can assign a virtual IP";
        return Some(ConfigProblem::new(key("virtual_ip"), virtual_ip.address, problem, hint));
    }
    nix::net::if_::if_nametoindex(virtual_ip.interface.as_str()).err().map(|_| {
        let hint = "run `ip link` to list the interfaces";
        let problem = "network interface does not exist on this host";
        ConfigProblem::new(key("virtual_ip_interface"), &virtual_ip.interface, problem, hint)
    })
}

/// Checks `run_as`. Under root, the user must exist and be able to reach PGDATA. Otherwise it must
/// be the current user.
fn check_run_as(member: &MemberConfig, root: bool) -> Option<ConfigProblem> {
    let key = format!("{}.run_as", member.key());
    let name = match (&member.run_as, root) {
        (Some(name), _) => name.as_str(),
        (None, true) => RUN_AS_DEFAULT,
        (None, false) => return None,
    };
    let found = match User::from_name(name) {
        Ok(Some(found)) => found,
        Ok(None) => {
            let hint = "install PostgreSQL, create the user, or set run_as to an existing user";
            return Some(ConfigProblem::new(key, name, "user does not exist on this host", hint));
        }
        Err(e) => {
            let hint = "check the user database with `getent passwd`";
            return Some(ConfigProblem::new(
                key,
                name,
                format!("could not look up user: {e}"),
                hint,
            ));
        }
    };
    if root {
        if found.uid.is_root() {
            let hint = "set an unprivileged user, usually postgres";
            return Some(ConfigProblem::new(
                key,
                name,
                "has UID 0, and PostgreSQL cannot run as root",
                hint,
            ));
        }
        return check_traversable(member, &found);
    }
    (found.uid != geteuid()).then(|| {
        let hint = "remove run_as, or start hanode as root";
        ConfigProblem::new(key, name, "only root can run PostgreSQL as another user", hint)
    })
}

/// Checks that PostgreSQL's user can traverse the existing directories above PGDATA. Uses the mode
/// bits for owner, primary group and others; supplementary groups and ACLs are ignored.
fn check_traversable(member: &MemberConfig, user: &User) -> Option<ConfigProblem> {
    let closed = member.data_dir.ancestors().skip(1).find(|dir| {
        fs::metadata(dir).is_ok_and(|meta| {
            let bit = if meta.uid() == user.uid.as_raw() {
                0o100
            } else if meta.gid() == user.gid.as_raw() {
                0o010
            } else {
                0o001
            };
            meta.mode() & bit == 0
        })
    })?;
    let problem =
        format!("parent directory {} is not accessible to user {}", closed.display(), user.name);
    let hint = format!("choose another directory, or run `chmod o+x {}`", closed.display());
    Some(ConfigProblem::new(
        format!("{}.data_dir", member.key()),
        member.data_dir.display(),
        problem,
        hint,
    ))
}

/// Checks for conditions that would prevent a member's start. A dangling symlink is not an empty
/// data directory. The parent must be writable, because replacement data directories are created
/// there.
fn check_data_dir(member: &MemberConfig) -> Option<ConfigProblem> {
    let (key, dir) = (format!("{}.data_dir", member.key()), &member.data_dir);
    let dangling = dir.ancestors().find_map(|at| {
        let to = fs::read_link(at).ok()?;
        fs::metadata(at).is_err_and(|e| e.kind() == NotFound).then_some((at, to))
    });
    if let Some((link, to)) = dangling {
        let problem = format!(
            "{} is a symbolic link to {}, which does not exist",
            link.display(),
            to.display()
        );
        let hint =
            "check that its file system is mounted; the member waits until the directory exists";
        return Some(ConfigProblem::new(key, dir.display(), problem, hint));
    }
    // If the directory is a mount point, replacements are created inside it.
    let real = fs::canonicalize(dir).ok()?;
    let parent_dir = real.parent()?;
    let device = |path: &Path| fs::metadata(path).map(|m| m.dev()).ok();
    let e = access(parent_dir, AccessFlags::W_OK | AccessFlags::X_OK).err()?;
    (device(&real) == device(parent_dir)).then(|| {
        let problem = format!(
            "could not be replaced by a re-clone, because {} is not writable: {e}",
            parent_dir.display()
        );
        let hint = "use a data directory whose parent is writable by the user that runs hanode";
        ConfigProblem::new(key, dir.display(), problem, hint)
    })
}

/// Checks that a configured `bin_dir` contains `postgres`, for some version if it has `{major}`.
/// Without one, the binaries are located when the member starts, by the version of its data.
fn check_bin_dir(member: &MemberConfig) -> Option<ConfigProblem> {
    let dir = member.bin_dir.as_ref()?;
    let has_postgres = |dir: &Path| access(&dir.join("postgres"), AccessFlags::X_OK).is_ok();
    let template = dir.to_str().filter(|dir| dir.contains("{major}"));
    let for_major = |major: u32| template.map(|dir| dir.replace("{major}", &major.to_string()));
    if has_postgres(dir) || (10..100).filter_map(for_major).any(|dir| has_postgres(dir.as_ref())) {
        return None;
    }
    let hint = "set the directory of the PostgreSQL server binaries, or remove bin_dir to find them \
         automatically";
    let key = format!("{}.bin_dir", member.key());
    Some(ConfigProblem::new(key, dir.display(), "does not contain a postgres executable", hint))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Creates a test configuration in `dir`, with a valid secret file, that the current user can
    /// run.
    fn config(dir: &Path) -> Config {
        let text = r#"
            control_plane = "demo"
            secret_file = "secret"
            [node]
            name = "n1"
            roles = ["controller", "agent"]
            listen = "127.0.0.1:7401"
            data_dir = "n1"
            [raft]
            node_id = 1
            [[controller]]
            id = 1
            name = "n1"
            address = "127.0.0.1:7401"
            [[cluster]]
            name = "main"
            bootstrap_members = ["a"]
            [[member]]
            cluster = "main"
            name = "a"
            address = "127.0.0.1:5501"
            data_dir = "n1/main"
            bin_dir = "bin"
        "#;
        let put = |name: &str, mode: u32| {
            let path = dir.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, "0123456789abcdef0123456789abcdef\n").unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        put("secret", 0o600);
        put("bin/postgres", 0o700);
        // Temporary directories are private, but PostgreSQL's user must be able to traverse this
        // one.
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755)).unwrap();
        Config::parse(text, &dir.join("n1.toml")).unwrap()
    }

    fn has_problem(problems: &[ConfigProblem], key: &str, part: &str) -> bool {
        problems.iter().any(|p| p.key == key && p.problem.contains(part))
    }

    #[test]
    fn valid_machine_has_no_problems() {
        let dir = tempfile::tempdir().unwrap();
        let mut c = config(dir.path());
        // The user `postgres` may not exist; any unprivileged user will do.
        if geteuid().is_root() {
            c.members[0].run_as = Some("nobody".into());
        }
        assert_eq!((check_machine(&c), check_data_dirs(&c)), (vec![], vec![]));
        // The checks created nothing.
        assert!(!c.node.data_dir.exists());
    }

    #[test]
    fn reports_all_machine_problems() {
        let dir = tempfile::tempdir().unwrap();
        let good = config(dir.path());

        let mut c = good.clone();
        c.secret_file = dir.path().join("none");
        c.node.data_dir = dir.path().join("secret/x");
        c.node.run_dir = dir.path().join("r".repeat(100));
        c.members[0].socket_dir = dir.path().join("s".repeat(100));
        c.members[0].bin_dir = Some(dir.path().to_path_buf());
        c.members[0].run_as = Some("no-such-user".into());
        let problems = check_machine(&c);
        assert!(has_problem(&problems, "secret_file", "could not open file"), "{problems:?}");
        assert!(has_problem(&problems, "node.data_dir", "could not stat"), "{problems:?}");
        assert!(has_problem(&problems, "node.run_dir", "maximum 107"), "{problems:?}");
        assert!(has_problem(&problems, "member[main/a].socket_dir", "too long"), "{problems:?}");
        assert!(
            has_problem(&problems, "member[main/a].bin_dir", "postgres executable"),
            "{problems:?}"
        );
        assert!(
            has_problem(&problems, "member[main/a].run_as", "user does not exist"),
            "{problems:?}"
        );

        let mut c = good.clone();
        c.node.data_dir = dir.path().join("secret");
        c.members[0].superuser_password_file = Some(dir.path().join("none"));
        let problems = check_machine(&c);
        assert!(has_problem(&problems, "node.data_dir", "is not a directory"), "{problems:?}");
        assert!(
            has_problem(&problems, "member[main/a].superuser_password_file", "could not open file"),
            "{problems:?}"
        );
    }

    #[test]
    fn dangling_data_dir_symlink_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut c = config(dir.path());
        if geteuid().is_root() {
            c.members[0].run_as = Some("nobody".into());
        }
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path().join("disk"), &link).unwrap();
        for below in ["", "main"] {
            c.members[0].data_dir = if below.is_empty() { link.clone() } else { link.join(below) };
            let problem = check_data_dir(&c.members[0]).unwrap();
            assert!(problem.problem.contains("does not exist"), "{problem}");
            assert_eq!(check_data_dirs(&c), [problem]);
            assert_eq!(check_machine(&c), [], "no problem prevents the node from starting");
        }
        std::fs::create_dir(dir.path().join("disk")).unwrap();
        assert_eq!(check_data_dir(&c.members[0]), None);
    }

    #[test]
    fn run_as_user_must_reach_the_data_dir() {
        let dir = tempfile::tempdir().unwrap();
        let mut c = config(dir.path());
        let closed = dir.path().join("closed");
        std::fs::create_dir(&closed).unwrap();
        std::fs::set_permissions(&closed, std::fs::Permissions::from_mode(0o700)).unwrap();
        c.members[0].data_dir = closed.join("main");
        c.members[0].run_as = Some("daemon".into());
        // The tests do not run as this user, so it does not own the parent directory.
        let problem = check_run_as(&c.members[0], true).unwrap();
        assert_eq!(problem.key, "member[main/a].data_dir", "{problem}");
        assert!(problem.hint.contains("chmod o+x"), "{problem}");
        c.members[0].run_as = Some("root".into());
        assert!(check_run_as(&c.members[0], true).unwrap().problem.contains("UID 0"));
        c.members[0].run_as = Some("daemon".into());
        assert!(check_run_as(&c.members[0], false).unwrap().problem.contains("another user"));
        c.members[0].run_as = None;
        assert_eq!(check_run_as(&c.members[0], false), None);
    }

    #[test]
    fn password_file_overrides_derived_password() {
        let dir = tempfile::tempdir().unwrap();
        let mut c = config(dir.path());
        let secret = Secret::load(&c.secret_file).unwrap();
        let derived = c.password(&c.members[0], PasswordRole::Superuser, &secret).unwrap();
        c.members[0].superuser_password_file = Some(dir.path().join("secret"));
        let given = c.password(&c.members[0], PasswordRole::Superuser, &secret).unwrap();
        assert_ne!(derived, given);
        assert_eq!(given.expose(), "0123456789abcdef0123456789abcdef");
    }
}
