//! Checks a configuration against the machine: permissions, users, programs and socket path
//! lengths.
//!
//! The checks read the file system and the user database. They change nothing and wait for nothing.

use std::io::ErrorKind::NotFound;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{AccessFlags, User, access, geteuid};

use crate::{Config, Member, PasswordRole, Problem, RUN_AS_DEFAULT, SOCKET_PATH_BYTES_MAX, Secret};

/// The longest socket name that a guard creates in its directory.
const GUARD_SOCKET_FILE: &str = "guard.sock";

/// Checks `config` against this machine and the current user. Returns all problems; any of them
/// prevents `hanode` from starting.
pub fn check_machine(config: &Config) -> Vec<Problem> {
    let mut problems = Vec::new();
    let secret = Secret::load(&config.secret_file);
    problems.extend(secret.as_ref().err().cloned());
    for (key, dir) in
        [("node.data_dir", &config.node.data_dir), ("node.run_dir", &config.node.run_dir)]
    {
        problems.extend(writable(key, dir));
    }
    for member in &config.members {
        let key = member.key();
        let guard = config.guard_dir(member).join(GUARD_SOCKET_FILE);
        problems.extend(short_enough("node.run_dir", &config.node.run_dir, &guard));
        let socket = member.postgres_socket();
        let socket_key = format!("{key}.socket_dir");
        problems.extend(short_enough(&socket_key, &member.socket_dir, &socket));
        problems.extend(user(member, geteuid().is_root()));
        problems.extend(virtual_address(member, geteuid().is_root()));
        for (name, dir) in [("log_dir", &member.log_dir), ("socket_dir", &member.socket_dir)] {
            problems.extend(writable(&format!("{key}.{name}"), dir));
        }
        problems.extend(bin_dir(member));
        problems.extend(member.stream.as_ref().and_then(|s| member.stream_password(s).err()));
        let Ok(secret) = &secret else { continue };
        for role in [PasswordRole::Superuser, PasswordRole::Replication, PasswordRole::Rewind] {
            problems.extend(config.password(member, role, secret).err());
        }
    }
    problems.extend(crate::hooks::check_machine(config));
    problems
}

/// Returns problems with the members' data directories. They do not prevent startup, because other
/// nodes need this node's vote: a member waits for a missing disk and reports that.
pub fn check_places(config: &Config) -> Vec<Problem> {
    let of = |member: &Member| {
        let key = format!("{}.data_dir", member.key());
        data_dir(member).or_else(|| writable(&key, &member.data_dir))
    };
    config.members.iter().filter_map(of).collect()
}

/// Checks that this user can create entries in `dir` or in its nearest existing ancestor.
fn writable(key: &str, dir: &Path) -> Option<Problem> {
    let refuse =
        |problem: String, mend: String| Some(Problem::new(key, dir.display(), problem, mend));
    for at in dir.ancestors() {
        match std::fs::metadata(at) {
            Ok(meta) if !meta.is_dir() => {
                let mend = "remove the file, or choose another directory".to_owned();
                return refuse(format!("{} is not a directory", at.display()), mend);
            }
            Ok(_) => {
                let flags = AccessFlags::W_OK | AccessFlags::X_OK;
                let e = access(at, flags).err()?;
                let mend = format!(
                    "create {} and give it to the user that runs hanode, or choose another directory",
                    dir.display()
                );
                return refuse(format!("{} is not writable: {e}", at.display()), mend);
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(e) => {
                let mend = "let the user that runs hanode into the directories above".to_owned();
                return refuse(format!("{} cannot be examined: {e}", at.display()), mend);
            }
        }
    }
    None
}

/// Checks that a Unix socket path is within the kernel's limit.
fn short_enough(key: &str, dir: &Path, socket: &Path) -> Option<Problem> {
    let bytes = socket.as_os_str().as_bytes().len();
    (bytes > SOCKET_PATH_BYTES_MAX).then(|| {
        let problem = format!(
            "is too long: the socket {} has {bytes} bytes, and the kernel takes {SOCKET_PATH_BYTES_MAX}",
            socket.display()
        );
        Problem::new(key, dir.display(), problem, "choose a shorter one, such as /run/quorate")
    })
}

/// Checks that the virtual IP can be assigned: that requires root and an existing interface.
fn virtual_address(member: &Member, root: bool) -> Option<Problem> {
    let wanted = member.virtual_address.as_ref()?;
    let key = |name: &str| format!("{}.{name}", member.key());
    if !root {
        let mend = "start hanode as root, or remove it";
        let problem = "cannot be given to this machine by an ordinary user";
        return Some(Problem::new(key("virtual_address"), wanted.address, problem, mend));
    }
    nix::net::if_::if_nametoindex(wanted.interface.as_str()).err().map(|_| {
        let mend = "see `ip link` for the interfaces that there are";
        let problem = "is no interface of this machine";
        Problem::new(key("virtual_interface"), &wanted.interface, problem, mend)
    })
}

/// Checks `run_as`. Under root, the user must exist and be able to reach PGDATA. Otherwise it must
/// be the current user.
fn user(member: &Member, root: bool) -> Option<Problem> {
    let key = format!("{}.run_as", member.key());
    let name = match (&member.run_as, root) {
        (Some(name), _) => name.as_str(),
        (None, true) => RUN_AS_DEFAULT,
        (None, false) => return None,
    };
    let found = match User::from_name(name) {
        Ok(Some(found)) => found,
        Ok(None) => {
            let mend = "create the user, install PostgreSQL, or name another user";
            return Some(Problem::new(key, name, "is not a user of this machine", mend));
        }
        Err(e) => {
            let mend = "check the user database (getent passwd)";
            return Some(Problem::new(key, name, format!("cannot be looked up: {e}"), mend));
        }
    };
    if root {
        if found.uid.is_root() {
            let mend = "name another user: PostgreSQL refuses to run as root";
            return Some(Problem::new(key, name, "is the superuser of the machine", mend));
        }
        return reachable(member, &found);
    }
    (found.uid != geteuid()).then(|| {
        let mend = "remove it, or start hanode as root";
        Problem::new(key, name, "is another user, and only root can change to another", mend)
    })
}

/// Checks that PostgreSQL's user can traverse the existing directories above PGDATA. Uses the mode
/// bits for owner, primary group and others; supplementary groups and ACLs are ignored.
fn reachable(member: &Member, user: &User) -> Option<Problem> {
    let closed = member.data_dir.ancestors().skip(1).find(|dir| {
        std::fs::metadata(dir).is_ok_and(|meta| {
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
    let problem = format!("is below {}, which user {} cannot enter", closed.display(), user.name);
    let mend = format!("run: chmod o+x {}, or choose another directory", closed.display());
    Some(Problem::new(
        format!("{}.data_dir", member.key()),
        member.data_dir.display(),
        problem,
        mend,
    ))
}

/// Checks for conditions that would prevent a member's start. A dangling symlink is not an empty
/// data directory. The parent must be writable, because replacement data directories are created
/// there.
fn data_dir(member: &Member) -> Option<Problem> {
    let (key, dir) = (format!("{}.data_dir", member.key()), &member.data_dir);
    let lost = dir.ancestors().find_map(|at| {
        let to = std::fs::read_link(at).ok()?;
        std::fs::metadata(at).is_err_and(|e| e.kind() == NotFound).then_some((at, to))
    });
    if let Some((link, to)) = lost {
        let problem =
            format!("{} is a link to {}, and nothing is there", link.display(), to.display());
        let mend = "mount its file system, or make the directory: the member waits for it";
        return Some(Problem::new(key, dir.display(), problem, mend));
    }
    // If the directory is a mount point, replacements are created inside it.
    let real = std::fs::canonicalize(dir).ok()?;
    let above = real.parent()?;
    let device = |path: &Path| std::fs::metadata(path).map(|m| m.dev()).ok();
    let e = access(above, AccessFlags::W_OK | AccessFlags::X_OK).err()?;
    (device(&real) == device(above)).then(|| {
        let problem = format!("cannot be replaced, since {} is not writable: {e}", above.display());
        let mend = "give that directory to the user that runs hanode, or name one below it";
        Problem::new(key, dir.display(), problem, mend)
    })
}

/// Checks that a configured `bin_dir` contains `postgres`. Without one, the binaries are located
/// when the member starts, by the version of its data.
fn bin_dir(member: &Member) -> Option<Problem> {
    let dir = member.bin_dir.as_ref()?;
    if access(&dir.join("postgres"), AccessFlags::X_OK).is_ok() {
        return None;
    }
    let mend = "give the directory of the server's programs, such as /usr/lib/postgresql/15/bin";
    let key = format!("{}.bin_dir", member.key());
    Some(Problem::new(key, dir.display(), "has no program postgres", mend))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Creates a configuration in `dir`, with a valid secret, that the current user can run.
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

    fn has(problems: &[Problem], key: &str, part: &str) -> bool {
        problems.iter().any(|p| p.key == key && p.problem.contains(part))
    }

    #[test]
    fn a_right_machine_has_no_problem() {
        let dir = tempfile::tempdir().unwrap();
        let mut c = config(dir.path());
        // The user `postgres` may not exist; any unprivileged user will do.
        if geteuid().is_root() {
            c.members[0].run_as = Some("nobody".into());
        }
        assert_eq!((check_machine(&c), check_places(&c)), (vec![], vec![]));
        // The checks created nothing.
        assert!(!c.node.data_dir.exists());
    }

    #[test]
    fn every_problem_of_a_machine() {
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
        assert!(has(&problems, "secret_file", "cannot be opened"), "{problems:?}");
        assert!(has(&problems, "node.data_dir", "cannot be examined"), "{problems:?}");
        assert!(has(&problems, "node.run_dir", "and the kernel takes 107"), "{problems:?}");
        assert!(has(&problems, "member[main/a].socket_dir", "too long"), "{problems:?}");
        assert!(has(&problems, "member[main/a].bin_dir", "no program postgres"), "{problems:?}");
        assert!(has(&problems, "member[main/a].run_as", "is not a user"), "{problems:?}");

        let mut c = good.clone();
        c.node.data_dir = dir.path().join("secret");
        c.members[0].superuser_password_file = Some(dir.path().join("none"));
        let problems = check_machine(&c);
        assert!(has(&problems, "node.data_dir", "is not a directory"), "{problems:?}");
        assert!(
            has(&problems, "member[main/a].superuser_password_file", "cannot be opened"),
            "{problems:?}"
        );
    }

    #[test]
    fn a_link_that_leads_nowhere_is_no_place_for_data() {
        let dir = tempfile::tempdir().unwrap();
        let mut c = config(dir.path());
        if geteuid().is_root() {
            c.members[0].run_as = Some("nobody".into());
        }
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path().join("disk"), &link).unwrap();
        for below in ["", "main"] {
            c.members[0].data_dir = if below.is_empty() { link.clone() } else { link.join(below) };
            let problem = data_dir(&c.members[0]).unwrap();
            assert!(problem.problem.contains("nothing is there"), "{problem}");
            assert_eq!(check_places(&c), [problem]);
            assert_eq!(check_machine(&c), [], "the node starts");
        }
        std::fs::create_dir(dir.path().join("disk")).unwrap();
        assert_eq!(data_dir(&c.members[0]), None);
    }

    #[test]
    fn the_user_of_postgresql_must_reach_its_data() {
        let dir = tempfile::tempdir().unwrap();
        let mut c = config(dir.path());
        let closed = dir.path().join("closed");
        std::fs::create_dir(&closed).unwrap();
        std::fs::set_permissions(&closed, std::fs::Permissions::from_mode(0o700)).unwrap();
        c.members[0].data_dir = closed.join("main");
        c.members[0].run_as = Some("daemon".into());
        // The tests do not run as this user, so it does not own the parent directory.
        let problem = user(&c.members[0], true).unwrap();
        assert!(problem.problem.contains("cannot enter"), "{problem}");
        assert!(problem.mend.contains("chmod o+x"), "{problem}");
        c.members[0].run_as = Some("root".into());
        assert!(user(&c.members[0], true).unwrap().problem.contains("superuser"));
        c.members[0].run_as = Some("daemon".into());
        assert!(user(&c.members[0], false).unwrap().problem.contains("another user"));
        c.members[0].run_as = None;
        assert_eq!(user(&c.members[0], false), None);
    }

    #[test]
    fn given_passwords_come_before_derived_ones() {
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
