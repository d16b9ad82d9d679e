//! Tests the scripts that probe a host and install prerequisites. Each test describes a host with a
//! `PATH` of small shell scripts, so nothing is installed or downloaded.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_domain::spec::{MAJOR_MAX, MAJOR_MIN};
use tempfile::TempDir;

const CHECKOUT: &str = env!("CARGO_MANIFEST_DIR");
/// Programs that the scripts really run.
const REAL: &str = "awk bash cp dirname env find flock grep gzip mkdir mktemp mv realpath rm sed \
                    sort tail tar touch";
/// Prerequisites of `make test` that only have to exist or succeed.
const PRESENT: &str = "ar c++ cc curl ip iptables mkfs.ext4 mkfs.xfs nm openssl pgrep python3 \
                       runuser setpriv setsid ss unshare";
const POSTGRES_TOOLS: &str = "initdb pg_basebackup pg_controldata pg_ctl pg_dump pg_receivewal \
                              pg_rewind pg_waldump pgbench psql";
const NEXTEST: &str = "echo cargo-nextest 0.9.999";

/// A host without a package manager, on which an ordinary user has all that `make test` needs.
struct FakeHost {
    home: TempDir,
}

impl FakeHost {
    fn new() -> Self {
        let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create a directory");
        let host = Self { home };
        host.program("true", "");
        host.program("id", "echo 1000");
        host.uname("Linux", "6.1.0");
        host.cargo("1.999.0");
        host.script(".cargo/bin/cargo-nextest", NEXTEST);
        host.postgres(MAJOR_MAX);
        let link = |target: PathBuf, name: String| symlink(target, host.path(&name)).expect("link");
        let search_path = std::env::var_os("PATH").expect("PATH is set");
        for name in REAL.split(' ') {
            let mut paths = std::env::split_paths(&search_path).map(|dir| dir.join(name));
            link(paths.find(|path| path.exists()).expect(name), format!("bin/{name}"));
        }
        PRESENT.split(' ').for_each(|name| link(host.path("bin/true"), format!("bin/{name}")));
        POSTGRES_TOOLS
            .split(' ')
            .for_each(|name| link(host.path("bin/true"), format!("pg/{name}")));
        fs::write(host.path("libclang.so"), "").expect("create the library");
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Writes a script in a child process. If this process had the file open, a fork in another
    /// thread could keep it open, and running it would fail with `ETXTBSY`.
    fn script(&self, name: &str, body: &str) {
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" | install -D /dev/stdin "$0""#;
        run(Command::new("sh").args(["-c", write]).arg(self.path(name)).arg(body), 0);
    }

    fn program(&self, name: &str, body: &str) {
        self.script(&format!("bin/{name}"), body);
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).expect(name);
    }

    fn uname(&self, system: &str, release: &str) {
        self.program("uname", &format!("[ $1 = -s ] && echo {system} || echo {release}"));
    }

    fn cargo(&self, version: &str) {
        let body = format!(
            r#"case $1 in
                --version) echo cargo {version} ;;
                nextest) ~/.cargo/bin/cargo-nextest ;;
                install) echo "cargo $*" >>~/calls; cp ~/cargo-nextest ~/.cargo/bin ;;
            esac"#
        );
        self.program("cargo", &body);
    }

    fn postgres(&self, major: u32) {
        self.script("pg/postgres", &format!("echo 'postgres (PostgreSQL) {major}.1'"));
    }

    /// Adds an apt whose only package is `libclang-dev`.
    fn apt(&self) {
        self.program("apt-get", "[ $1 != install ] || touch ~/libclang.so");
        self.program(
            "apt-cache",
            r#"shift; for name; do
                echo "$name:"
                [ $name = libclang-dev ] && echo '  Candidate: 1' || echo '  Candidate: (none)'
            done"#,
        );
    }

    /// Returns the command lines that programs have recorded.
    fn calls(&self) -> String {
        fs::read_to_string(self.path("calls")).unwrap_or_default()
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let script = words.next().expect("a script");
        let mut command = Command::new(Path::new(CHECKOUT).join("scripts").join(script));
        command.args(words).env_clear().env("HOME", self.home.path());
        command.env("PATH", self.path("bin")).env("PGBIN", self.path("pg"));
        command.env("LIBCLANG_PATH", self.home.path()).env("QUORATE_NEXTEST_URL", "");
        command
    }

    #[track_caller]
    fn run(&self, line: &str, exit_code: i32) -> String {
        run(&mut self.command(line), exit_code)
    }
}

/// Checks the exit code of a command, and returns all its output.
#[track_caller]
fn run(command: &mut Command, exit_code: i32) -> String {
    let output = command.output().expect("the command starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(exit_code), "{text}");
    text
}

#[track_caller]
fn assert_mentions(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in:\n{text}");
}

#[test]
fn setup_needs_no_package_manager() {
    let host = FakeHost::new();
    assert_eq!(host.run("setup.sh build run", 0), "");
    assert_mentions(&host.run("setup.sh test", 0), "not running as root");
}

#[test]
fn setup_names_exactly_what_is_missing() {
    let host = FakeHost::new();
    host.program("c++", "exit 1");
    host.cargo("1.9.0");
    host.remove("pg/pg_rewind");
    let output = host.run("setup.sh build run", 1);
    assert_eq!(output.lines().filter(|line| line.starts_with("  ")).count(), 3, "{output}");
    for expected in ["C++20 compiler", "(found: 1.9.0)", "pg/pg_rewind"] {
        assert_mentions(&output, expected);
    }
}

#[test]
fn setup_accepts_the_supported_postgresql_versions() {
    let host = FakeHost::new();
    for major in [MAJOR_MIN - 1, MAJOR_MIN, MAJOR_MAX, MAJOR_MAX + 1] {
        host.postgres(major);
        host.run("setup.sh run", i32::from(!(MAJOR_MIN..=MAJOR_MAX).contains(&major)));
    }
}

#[test]
fn setup_installs_with_sudo_or_prints_the_command() {
    let host = FakeHost::new();
    host.apt();
    host.remove("libclang.so");
    host.program("sudo", "exit 1");
    let hint = "run as root: apt-get install --no-install-recommends libclang-dev\n";
    assert_mentions(&host.run("setup.sh build", 1), hint);

    // This sudo wants a password, and so refuses -n.
    host.program("sudo", r#"echo "$*" >>~/calls; [ $1 != -n ] && "$@""#);
    host.run("setup.sh build", 0);
    let calls = host.calls();
    assert_mentions(&calls, "--no-install-recommends libclang-dev\n");
    host.run("setup.sh build", 0);
    assert_eq!(host.calls(), calls, "nothing is missing any more");
}

#[test]
fn setup_installs_the_rest_if_apt_lacks_a_package() {
    let host = FakeHost::new();
    host.apt();
    host.remove("libclang.so");
    host.program("c++", "exit 1");
    host.program("sudo", r#"echo "$*" >>~/calls; [ $1 = -n ] || "$@""#);
    assert_mentions(&host.run("setup.sh build", 1), "C++20 compiler");
    assert_mentions(&host.calls(), "--no-install-recommends libclang-dev\n");
}

#[test]
fn another_system_is_refused_first() {
    let host = FakeHost::new();
    host.uname("Darwin", "24.0.0");
    for script in ["setup.sh", "native.sh"] {
        let output = host.run(script, 1);
        assert!(output.starts_with("error: Quorate needs Linux, but this system is Darwin"));
    }
}

#[test]
fn an_old_kernel_is_reported() {
    let host = FakeHost::new();
    host.uname("Linux", "5.3.18-default");
    assert_mentions(&host.run("setup.sh run", 0), "older than 5.4");
    host.uname("Linux", "5.10.0-9-amd64");
    assert_eq!(host.run("setup.sh run", 0), "");
}

#[test]
fn denied_namespaces_are_reported() {
    let host = FakeHost::new();
    host.program("unshare", "[ $1 = --user ]");
    assert_eq!(host.run("setup.sh run", 0), "", "a user namespace suffices");
    host.program("unshare", "exit 1");
    let output = host.run("setup.sh run", 0);
    assert_mentions(&output, "PID, user, mount, network");
    assert_mentions(&output, "best-effort fencing");
}

#[test]
fn root_needs_the_postgres_user() {
    let host = FakeHost::new();
    host.program("id", "[ $1 = -u ] && echo 0");
    assert_mentions(&host.run("setup.sh run", 1), "there is no user postgres");
    host.run("setup.sh build", 0);
}

#[test]
fn nextest_is_compiled_only_if_it_cannot_be_downloaded() {
    let host = FakeHost::new();
    host.program("micromamba", "exit 1");
    host.script("cargo-nextest", NEXTEST);
    for (curl, is_compiled) in [("tar -czf archive -C ~ cargo-nextest", false), ("exit 6", true)] {
        host.script(".cargo/bin/cargo-nextest", "echo cargo-nextest 0.9.9");
        host.program("curl", curl);
        run(host.command("setup.sh test").env("QUORATE_NEXTEST_URL", "file:///archive"), 0);
        assert_eq!(host.calls().contains("cargo install cargo-nextest"), is_compiled);
        assert_eq!(host.run("get-nextest.sh", 0), "");
    }
}

#[test]
fn a_failed_download_of_postgresql_is_repeated_only_on_request() {
    let host = FakeHost::new();
    host.program("micromamba", "echo download >>~/calls; exit 1");
    for (arguments, downloads) in [("99", 1), ("99", 1), ("--retry 99", 2)] {
        assert_mentions(&host.run(&format!("get-majors.sh {arguments}"), 3), "PGBIN_99");
        assert_eq!(host.calls().lines().count(), downloads);
    }
}

#[test]
fn a_missing_linter_is_an_error() {
    assert_mentions(&FakeHost::new().run("lint-scripts.sh", 1), "is not installed");
}

/// Tests that need the linters from `scripts/setup.sh test-all`.
mod linters {
    use super::*;

    #[test]
    fn each_linter_rejects_a_new_bad_file() {
        let copy = tempfile::tempdir().expect("create a directory");
        let files = [".config", "scripts/lib.sh", "scripts/lint-lib.sh", "scripts/lint-scripts.sh"];
        let mut cp = Command::new("cp");
        run(cp.current_dir(CHECKOUT).args(["-r", "--parents"]).args(files).arg(copy.path()), 0);
        fs::create_dir_all(copy.path().join("src/http/web_ui")).expect("create a directory");
        let lint = |texts: [&str; 3], exit_code| {
            for (name, text) in ["hook", "new.py", "src/http/web_ui/new.js"].iter().zip(texts) {
                fs::write(copy.path().join(name), text).expect("write a file");
            }
            run(Command::new("bash").arg(copy.path().join("scripts/lint-scripts.sh")), exit_code)
        };
        lint(["#!/bin/sh\nls \"$1\"\n", "print(1)\n", "document.close();\n"], 0);
        let output = lint(["#!/bin/sh\nls $1\n", "print( unknown )\n", "process.exit();\n"], 1);
        assert_mentions(&output, "problems: shellcheck, ruff check, ruff format, eslint\n");
    }
}
