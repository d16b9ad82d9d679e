//! Embeds the build ID in a program.
//!
//! A build script would recompile every target of its package after each commit, including the
//! integration tests. A macro recompiles only the programs that call it.

#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

// Recompiles this crate for each checkout; see `quorate_types::version`.
const _: Option<&str> = option_env!("QUORATE_CHECKOUT");

const SCRIPT: &str = "scripts/source-id.sh";

/// Expands to the version with the build ID, such as `"0.4.0+20261229232615.gc8ca20c1"`. Only the
/// root package may call it.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let code = expand().unwrap_or_else(|error| {
        format!("compile_error!({:?})", format!("could not compute the build ID: {error}"))
    });
    code.parse().expect("the expansion is valid Rust")
}

fn expand() -> Result<String, String> {
    let root = std::env::var_os("CARGO_MANIFEST_DIR").ok_or("CARGO_MANIFEST_DIR is not set")?;
    let root = Path::new(&root);
    let id = run(root, "bash", &[SCRIPT])?;
    // Cargo recompiles a program when one of its libraries or an included file changes. Unused
    // constants do not reach the executable.
    let files = ["Cargo.toml", "Cargo.lock", "src/bin/hactl.rs", "src/bin/hanode.rs", SCRIPT];
    let includes: String = (files.iter().map(|file| root.join(file)))
        .chain(head_files(root))
        .map(|file| format!("const _: &[u8] = include_bytes!({file:?});"))
        .collect();
    Ok(format!(r#"{{ {includes} concat!(env!("CARGO_PKG_VERSION"), "+", {id:?}) }}"#))
}

/// Returns files of which at least one changes whenever `HEAD` moves to another commit.
fn head_files(root: &Path) -> Vec<PathBuf> {
    if !root.join(".git").exists() {
        return Vec::new();
    }
    let find = |name: &str| {
        let path = root.join(run(root, "git", &["rev-parse", "--git-path", name]).ok()?);
        path.is_file().then_some(path)
    };
    let branch = run(root, "git", &["rev-parse", "--symbolic-full-name", "HEAD"]);
    // A packed branch has no file until its next commit, and a reftable has none at all.
    let candidates = [branch.as_deref().unwrap_or("HEAD"), "logs/HEAD", "index"];
    let tip = candidates.into_iter().find_map(find);
    [find("HEAD"), find("reftable/tables.list"), tip].into_iter().flatten().collect()
}

fn run(dir: &Path, program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).current_dir(dir).output();
    let output = output.map_err(|error| format!("could not run {program}: {error}"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}
