//! Forbids file access that bypasses `quorate_host::fs`.
//!
//! Clippy's `disallowed_methods` cannot do this: many modules allow it in order to use real time.

use super::{assert_none, read, scanner, sources};

/// Code that may use any file operation.
const EXEMPT: &[&str] = &[
    "src/host/fs",
    // These run at build time.
    "src/build-id/",
    "src/pb/build.rs",
    // These use only the kernel's files.
    "src/guard/process_tree.rs",
    "src/guard/sys.rs",
    // This works in a `fs::PrivateDir`.
    "src/store/wal_check.rs",
];

/// Single calls that are safe for a reason of their own.
const EXCEPTIONS: &[(&str, &str)] = &[
    // The file has just been created with O_EXCL.
    ("src/postgres/files.rs", "std::os::unix::fs::fchown"),
    ("src/cli/backup/export.rs", "std::os::unix::fs::fchown"),
    // The directory is empty, and was reached through root's links only.
    ("src/backup/restore/target_dir.rs", "std::os::unix::fs::fchown"),
    // A private directory in TMPDIR.
    ("src/backup/export/wal.rs", "tempfile::"),
    // A constant path in /proc, after a fork.
    ("src/postgres/process/supervisor.rs", "libc::open"),
    // After a fork: constant paths, and the server log as PostgreSQL's OS user.
    ("src/guard/init.rs", "libc::open"),
    // PostgreSQL runs this as its `restore_command`.
    ("src/backup/operations/fetch.rs", "UnixStream::connect"),
    // The daemon's own socket, to which nothing is sent.
    ("src/cli/config/settings.rs", "UnixStream::connect"),
    // The descriptor of a socket that was opened without following links.
    ("src/proxy/frontend/unix_socket.rs", "nix::sys::stat::fchmodat"),
    // Inside `fs::with_resolved`.
    ("src/postgres/data_dir/xattr.rs", "libc::"),
];

/// System calls that open or change a path, without the prefix `f` or `l` and the suffix `at`.
const SYSTEM_CALLS: &str = "open creat truncate chown chmod mkdir mknod mkfifo rmdir link symlink \
    unlink rename opendir utimens utimes setxattr getxattr removexattr";

/// Methods of `Path` and `tar` that open a path.
const METHODS: &[&str] =
    &[".read_dir()", ".unpack(", ".unpack_in(", ".append_path", ".append_dir_all("];

fn is_unchecked(path: &str) -> bool {
    let parts: Vec<&str> = path.split("::").collect();
    match parts[..] {
        [.., "File", "open" | "create" | "create_new" | "options"]
        | [.., "Path", "read_dir"]
        | [.., "UnixStream", "connect"] => true,
        [
            "std" | "tokio",
            "fs",
            "File" | "FileType" | "Metadata" | "Permissions" | "TryLockError",
            ..,
        ] => false,
        ["std", "os", "unix", "fs", name, ..] => !name.ends_with("Ext"),
        ["std" | "tokio", "fs", ..] | ["std", "os", "unix", "fs"] | ["tempfile", ..] => true,
        ["libc" | "nix" | "fcntl" | "unistd" | "stat", .., name] => {
            let name = name.trim_start_matches("SYS_");
            SYSTEM_CALLS
                .split(' ')
                .filter_map(|call| name.split_once(call))
                .any(|affixes| matches!(affixes, ("" | "f" | "l", "" | "64" | "at" | "at2")))
        }
        _ => false,
    }
}

/// Returns the unchecked operations outside inline test modules, with their line numbers.
fn unchecked_operations(text: &str) -> Vec<(usize, String)> {
    let (mut code, mut is_test_item, mut in_tests) = (String::new(), false, false);
    for line in scanner::code_only(text).lines() {
        in_tests |= is_test_item && line.contains("mod ") && line.ends_with('{');
        is_test_item = line == "#[cfg(test)]" || (is_test_item && line.starts_with('#'));
        code.extend([if in_tests { "" } else { line }, "\n"]);
        in_tests &= line != "}";
    }
    let mut found = scanner::paths(&code);
    found.retain(|(_, path)| is_unchecked(path));
    for (index, line) in code.lines().enumerate() {
        let methods = METHODS.iter().filter(|method| line.contains(**method));
        found.extend(methods.map(|method| (index + 1, (*method).to_owned())));
    }
    found
}

#[test]
fn files_are_accessed_only_through_checked_paths() {
    let mut violations = Vec::new();
    for file in sources(&["src"]) {
        let name = file.to_str().unwrap();
        let is_test =
            ["/tests.rs", "/tests/", "/simulation.rs"].iter().any(|part| name.contains(part));
        if is_test || EXEMPT.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        for (line, path) in unchecked_operations(&read(&file)) {
            if !EXCEPTIONS.iter().any(|(file, call)| *file == name && path.starts_with(call)) {
                violations.push(format!("{name}:{line}: {path}"));
            }
        }
    }
    assert_none(
        "use quorate_host::fs, which follows another user's link only as that user",
        violations,
    );
}

#[test]
fn finds_each_kind_of_unchecked_access() {
    for code in [
        "use std::{fs, io};",
        "use std::fs::OpenOptions as Options;",
        "paths.map(fs::File::open)",
        "tokio::fs::read(path)",
        "std::os::unix::fs::lchown(path)",
        "use nix::fcntl::{Flock, renameat2};",
        "libc::syscall(libc::SYS_openat2)",
        "path.read_dir()",
        "UnixStream::connect(path)",
        "#[cfg(test)]\nmod tests {\n    use std::fs;\n}\nuse std::fs;",
    ] {
        assert_eq!(unchecked_operations(code).len(), 1, "{code}");
    }
}
