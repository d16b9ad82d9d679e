//! Writes text files into a gzip-compressed tar archive.

use std::io::{self, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use quorate_host::fs;

/// Size of a tar block in bytes.
const TAR_BLOCK_BYTES: usize = 512;
/// Maximum length of a file name in a ustar header. The directory prefix has a separate limit.
const NAME_BYTES_MAX: usize = 100;
const DIRECTORY_BYTES_MAX: usize = 155;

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
        let mut out = GzEncoder::new(io::BufWriter::new(to), Compression::default());
        for (name, text) in &self.files {
            out.write_all(&self.header(name, text.len())?)?;
            out.write_all(text.as_bytes())?;
            out.write_all(&vec![0; text.len().next_multiple_of(TAR_BLOCK_BYTES) - text.len()])?;
        }
        // Two zero blocks mark the end of the archive.
        out.write_all(&[0; 2 * TAR_BLOCK_BYTES])?;
        out.finish()?.flush()
    }

    /// Builds the header of a file in POSIX.1-1988 (ustar) format.
    fn header(&self, name: &str, length: usize) -> io::Result<[u8; TAR_BLOCK_BYTES]> {
        let path = format!("{}/{name}", self.directory);
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", &path));
        if name.len() > NAME_BYTES_MAX || directory.len() > DIRECTORY_BYTES_MAX {
            return Err(io::Error::other(format!("path {path} is too long for a tar archive")));
        }
        let mut header = [0; TAR_BLOCK_BYTES];
        let mut put = |at: usize, text: &str| {
            if let Some(field) = header.get_mut(at..at + text.len()) {
                field.copy_from_slice(text.as_bytes());
            }
        };
        put(0, name);
        put(100, "0000600\0");
        put(108, "0000000\0");
        put(116, "0000000\0");
        put(124, &format!("{length:011o}\0"));
        put(136, &format!("{:011o}\0", self.mtime_s));
        // The checksum field counts as spaces in the checksum.
        put(148, "        ");
        put(156, "0");
        put(257, "ustar\u{0}00");
        put(345, directory);
        let sum: u32 = header.iter().map(|b| u32::from(*b)).sum();
        let sum = format!("{sum:06o}\0 ");
        if let Some(field) = header.get_mut(148..156) {
            field.copy_from_slice(sum.as_bytes());
        }
        Ok(header)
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
        archive.add(&"x".repeat(200), String::new());
        assert!(archive.pack(Vec::new()).is_err());
    }
}
