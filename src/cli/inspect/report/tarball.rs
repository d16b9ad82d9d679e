//! Writes text files into a gzip-compressed tar archive.

use std::io::{self, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use quorate_host::fs;

/// The contents of a tar archive: text files under one top-level directory, in insertion order.
#[derive(Debug)]
pub(super) struct Tarball {
    directory: String,
    mtime_s: u64,
    files: Vec<(String, String)>,
}

impl Tarball {
    /// Creates an archive that unpacks into `directory`. `mtime_s` is the modification time of its
    /// files, in Unix seconds.
    pub(super) fn new(directory: String, mtime_s: u64) -> Self {
        Self { directory, mtime_s, files: Vec::new() }
    }

    /// Adds a text file to the tar archive. Paths are built from node, cluster and member names,
    /// which are short and plain.
    pub(super) fn add(&mut self, name: &str, text: String) {
        self.files.push((name.to_owned(), text));
    }

    /// Applies `change` to the text of every file in the archive.
    pub(super) fn map_texts(&mut self, change: impl Fn(&str) -> String) {
        self.files.iter_mut().for_each(|(_, text)| *text = change(text));
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.files.iter().map(|(name, _)| name.as_str())
    }

    /// Writes the archive to a new file that only its owner can read.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let mut options = fs::OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(path)?;
        self.pack(&file)?;
        file.sync_all()
    }

    fn pack(&self, to: impl Write) -> io::Result<()> {
        let mut archive =
            tar::Builder::new(GzEncoder::new(io::BufWriter::new(to), Compression::default()));
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(text.len() as u64);
            header.set_mtime(self.mtime_s);
            archive.append_data(
                &mut header,
                format!("{}/{name}", self.directory),
                text.as_bytes(),
            )?;
        }
        archive.into_inner()?.finish()?.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn system_tar_unpacks_the_archive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.tar.gz");
        let mut archive = Tarball::new("report".to_owned(), 1_795_309_200);
        let long = "a line\n".repeat(10_000);
        archive.add("empty.txt", String::new());
        archive.add(&format!("{}/x/hanode.log", "n".repeat(99)), long.clone());
        archive.write(&path).unwrap();
        assert!(std::fs::metadata(&path).unwrap().len() < 2000);
        assert!(archive.write(&path).is_err(), "an existing file is not overwritten");
        let done = Command::new("tar").arg("-xzf").arg(&path).arg("-C").arg(dir.path()).output();
        let done = done.unwrap();
        assert!(done.status.success() && done.stderr.is_empty(), "{done:?}");
        let read = |name: &str| std::fs::read_to_string(dir.path().join("report").join(name));
        assert_eq!(read("empty.txt").unwrap(), "");
        assert_eq!(read(&format!("{}/x/hanode.log", "n".repeat(99))).unwrap(), long);
        archive.add("../outside", String::new());
        assert!(archive.pack(Vec::new()).is_err());
    }
}
