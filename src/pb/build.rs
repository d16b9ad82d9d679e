//! Compiles every `.proto` file under `proto/` to Rust, without `protoc`.
//!
//! It writes to `OUT_DIR` one file per package, `packages.rs`, which includes them as modules, and
//! `descriptors.bin` for the reflection service.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// Package of the public API. `hactl` also prints its messages as JSON.
const PUBLIC: &str = "quorate.v1";

// Recompiles this crate for each checkout; see `quorate_types::version`.
const _: Option<&str> = option_env!("QUORATE_CHECKOUT");

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    let root = Path::new(&env::var("CARGO_MANIFEST_DIR")?).join("../../proto").canonicalize()?;
    println!("cargo::rerun-if-changed={}", root.display());

    let mut files = Vec::new();
    collect(&root, &mut files)?;
    files.sort();

    let mut compiler = protox::Compiler::new([&root])?;
    compiler.include_imports(true).include_source_info(true).open_files(&files)?;
    let descriptors = compiler.file_descriptor_set();
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;

    let mut builder = tonic_prost_build::configure().include_file("packages.rs").type_attribute(
        format!(".{PUBLIC}"),
        "#[derive(serde::Serialize)] #[serde(rename_all = \"snake_case\")]",
    );
    for file in descriptors.file.iter().filter(|f| f.package() == PUBLIC) {
        for message in &file.message_type {
            for field in message.field.iter().filter(|f| !f.type_name().is_empty()) {
                if field.r#type().as_str_name() == "TYPE_ENUM" {
                    builder = builder.field_attribute(
                        format!(".{PUBLIC}.{}.{}", message.name(), field.name()),
                        format!("#[serde(serialize_with = \"{}\")]", writer(field.type_name())),
                    );
                }
            }
        }
    }
    // Older servers omit these when they are false, and the JSON output has always had a Boolean.
    for flag in ["encryption_required", "early_takeover"] {
        builder = builder.field_attribute(
            format!(".{PUBLIC}.ClusterSpec.{flag}"),
            "#[serde(serialize_with = \"crate::text::absent_as_false\")]",
        );
    }
    // Sorted, so that the JSON output is the same every time.
    builder = builder.btree_map(format!(".{PUBLIC}.Tags.custom"));
    builder.compile_fds(descriptors)?;
    Ok(())
}

/// Returns the path of the function that serializes this public enum as text.
fn writer(type_name: &str) -> String {
    let name = type_name.rsplit('.').next().unwrap_or(type_name);
    let mut snake = String::new();
    for (i, c) in name.char_indices() {
        if c.is_ascii_uppercase() && i > 0 {
            snake.push('_');
        }
        snake.push(c.to_ascii_lowercase());
    }
    format!("crate::text::{snake}")
}

/// Collects every `.proto` file under `dir`, and tells Cargo to watch each file and directory.
fn collect(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            println!("cargo::rerun-if-changed={}", path.display());
            collect(&path, files)?;
        } else if path.extension().is_some_and(|e| e == "proto") {
            println!("cargo::rerun-if-changed={}", path.display());
            files.push(path);
        }
    }
    Ok(())
}
