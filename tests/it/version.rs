//! Tests the build ID and the package versions on a miniature of this project.

use std::process::Command;

use tempfile::TempDir;

/// Returns the version that a program reports, and checks that it has a build ID.
pub fn of(program: &str) -> String {
    let output = Command::new(program).arg("--version").output().expect("run the program");
    let text = String::from_utf8_lossy(&output.stdout);
    let (_, version) = text.trim().split_once(' ').expect("a name and a version");
    assert!(version.starts_with(concat!(env!("CARGO_PKG_VERSION"), "+")), "{text}");
    version.to_owned()
}

fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").output().is_ok()
}

/// `commit DAY` and `edit FILE DAY` date their change to that day of January 2020.
const FUNCTIONS: &str = r#"
    commit() {
        git add -A
        GIT_COMMITTER_DATE="2020-01-$1T00:00:00Z" git -c user.name=a -c user.email=a@b commit -qm "$1" --allow-empty
    }
    edit() { echo "// $2" >>"$1"; touch -d "2020-01-$2T00:00:00Z" "$1"; }
"#;

/// Has the real scripts, macro and version module, and a program that prints its version.
const MINIATURE: &str = r#"
    mkdir -p scripts src/{bin,types} patches proto docs packaging cluster-configs
    cp "$PROJECT"/scripts/{lib,source-id}.sh scripts
    cp -r "$PROJECT/src/build-id" src
    cp "$PROJECT/src/types/version.rs" src/types
    touch LICENSE README.md Cargo.lock {patches,proto,docs,packaging,cluster-configs}/file src/bin/hactl.rs
    echo 'pub mod version; pub const TEXT: &str = "first";' >src/types/lib.rs
    echo 'fn main() {
        library::version::set(quorate_build_id::version!());
        println!("{} {}", library::TEXT, library::version::get());
    }' >src/bin/hanode.rs
    echo 'package = { name = "miniature", version = "0.4.0", edition = "2024" }
        lib = { name = "library", path = "src/types/lib.rs" }
        dependencies.quorate-build-id.path = "src/build-id"
        workspace.package = { version = "0.4.0", edition = "2024", rust-version = "1.85", license = "MIT" }
        workspace.lints = {}' >Cargo.toml
    find . -exec touch -d 2020-01-01T00:00:00Z {} +
    git init -q
    commit 01
"#;

struct Checkout(TempDir);

impl Checkout {
    fn new() -> Self {
        let checkout = Self(TempDir::new().unwrap());
        std::fs::create_dir(checkout.0.path().join("main")).unwrap();
        checkout.shell(MINIATURE);
        checkout
    }

    fn shell(&self, script: &str) -> String {
        let mut bash = Command::new("bash");
        bash.args(["-ec", &format!("{FUNCTIONS}{script}")]).current_dir(self.0.path().join("main"));
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("GIT_")) {
            bash.env_remove(name);
        }
        // The value of the real checkout would override the miniature's.
        bash.env_remove("QUORATE_CHECKOUT");
        bash.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
        bash.env("PROJECT", env!("CARGO_MANIFEST_DIR")).env("CARGO", env!("CARGO"));
        let output = bash.env("CARGO_TARGET_DIR", self.0.path().join("target")).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn id_after(&self, script: &str) -> String {
        self.shell(&format!("{script}\nscripts/source-id.sh"))
    }
}

#[test]
fn the_id_follows_the_sources_of_the_programs() {
    if !is_installed("git") {
        quorate_testkit::skip!("git is not installed");
    }
    let checkout = Checkout::new();
    let clean = checkout.id_after("commit 02");
    assert_eq!(clean, format!("20200102000000.g{}", &checkout.shell("git rev-parse HEAD")[..8]));
    let shallow = r#"git clone -q --depth 1 "file://$PWD" ../shallow; cd ../shallow"#;
    assert_eq!(checkout.id_after(shallow), clean);
    let unrelated = "edit docs/file 20; edit src/types/tests.rs 20; edit src/.lib.rs.swp 20";
    assert_eq!(checkout.id_after(unrelated), clean);

    // Inside the repository, whose commit it must not take.
    let archive = checkout.id_after("git archive --prefix=archive/ HEAD | tar -x; cd archive");
    assert!(archive.starts_with("20200102000000.s"), "{archive}");
    let mut seen = vec![clean, archive];
    for change in ["edit src/new.rs 01", "edit src/new.rs 01", "mv src/{new,b}.rs", "rm proto/*"] {
        for dir in [".", "archive"] {
            let id = checkout.id_after(&format!("cd {dir}; {change}"));
            assert!(!seen.contains(&id), "{dir}: {change}: {id}");
            assert_eq!(checkout.id_after(&format!("cd {dir}; {unrelated}")), id);
            seen.push(id);
        }
    }
}

/// Checks that a shell condition holds for the package versions `$old` and `$new` of each change.
pub fn assert_upgrades(condition: &str) {
    let checkout = Checkout::new();
    let mut old = "0.1.0-1".to_owned();
    for change in [
        "",
        "commit 02",
        "edit packaging/file 03",
        "edit docs/file 04",
        "edit proto/file 02",
        "edit proto/file 05",
        "commit 06",
        "commit 07; git archive --prefix=archive/ HEAD | tar -x -C ..; cd ../archive",
        r#"commit 10; git clone -q --depth 1 "file://$PWD" ../shallow; cd ../shallow"#,
    ] {
        let new = checkout.shell(&format!(
            r#"{change}
            hanode() {{ echo "hanode 0.4.0+$(scripts/source-id.sh)"; }}
            . scripts/lib.sh
            package_version hanode"#
        ));
        checkout.shell(&format!("old={old} new={new}; {condition}"));
        old = new;
    }
}

#[test]
fn later_sources_are_an_upgrade_for_dpkg() {
    if !is_installed("git") || !is_installed("dpkg") {
        quorate_testkit::skip!("git or dpkg is not installed");
    }
    assert_upgrades("dpkg --validate-version $new; dpkg --compare-versions $old lt $new");
}

#[test]
fn cargo_keeps_the_id_current_and_recompiles_little() {
    if !is_installed("git") {
        quorate_testkit::skip!("git is not installed");
    }
    let checkout = Checkout::new();
    checkout.shell(
        r#""$CARGO" generate-lockfile --offline; commit 02
        git worktree add -q ../other; sed -i s/first/other/ ../other/src/types/lib.rs"#,
    );
    // Returns the crates that were compiled.
    let build = |dir: &str, change: &str, text: &str| {
        let compiled = checkout.shell(&format!(
            r#"cd ../{dir}; {change}
            "$CARGO" build -v --offline --bin hanode --config "env.QUORATE_CHECKOUT='$PWD'" 2>../log ||
                {{ cat ../log; exit 1; }}
            sed -n 's/.*--crate-name \([a-z_]*\).*/\1/p' ../log"#
        ));
        let id = checkout.id_after(&format!("cd ../{dir}"));
        let printed = checkout.shell("../target/debug/hanode");
        assert_eq!(printed, format!("{text} 0.4.0+{id}"), "{dir}: {change}");
        compiled
    };
    build("main", "git pack-refs --all", "first");
    assert_eq!(build("main", "echo >>docs/file; git add docs", "first"), "");
    assert_eq!(build("main", "commit 03", "first"), "hanode");
    build("main", "sed -i s/first/second/ src/types/lib.rs", "second");
    // All its files are older than the last build.
    build("other", "", "other");
    assert_eq!(build("other", "commit 04", "other"), "hanode");
}
