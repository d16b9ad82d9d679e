//! Writes the generated seed inputs to `corpus/`. Run it when a format changes. Files with other
//! names are kept.

use std::path::Path;

fn main() -> std::io::Result<()> {
    for (target, name, bytes) in quorate_fuzz::seeds() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join(name), bytes)?;
    }
    Ok(())
}
