//! Presents the last backup from before a major version upgrade as the previous backup of the new
//! data. An upgrade keeps the content of tables and indexes, and may rename their files.

use std::collections::{BTreeMap, BTreeSet};

use super::manifest::{BackupList, EntryKind, FileList, FilePath, Manifest};
use super::pack;
use crate::{Cipher, Error, Repositories, test_restore};

/// The data from which the server's data was upgraded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Predecessor {
    /// The old system identifier.
    pub system: String,
    /// The new path of each relation's main fork, by its old path. Blocks are compared by their
    /// hashes, so a missing entry costs only an upload.
    pub renamed: BTreeMap<String, String>,
}

impl Predecessor {
    /// Reads the newest manifest of the old system, with files and packs named as in the new one.
    pub(super) async fn manifest(
        &self,
        repositories: &Repositories,
        cipher: &Cipher,
    ) -> Result<Option<Manifest>, Error> {
        let old = repositories.for_system(&self.system);
        let Some(newest) = BackupList::read(&old, cipher).await?.readable.pop() else {
            return Ok(None);
        };
        // The new system's test restores would not know of the damage.
        if test_restore::read(&old, cipher).await?.last().is_some_and(|r| r.damage.is_some()) {
            return Ok(None);
        }
        let mut manifest = Manifest::read(&old, cipher, &newest.id).await?;
        manifest.iter_mut().for_each(|manifest| self.translate(&mut manifest.list));
        Ok(manifest)
    }

    fn translate(&self, list: &mut FileList) {
        for pack in &mut list.packs {
            pack.id = pack::qualify(&pack.id, &self.system);
        }
        let taken: BTreeSet<&str> = self.renamed.values().map(String::as_str).collect();
        list.entries.retain_mut(|entry| {
            let EntryKind::File { seen, .. } = &mut entry.kind else { return false };
            // Every file of the new data is read.
            *seen = None;
            let Ok(path) = str::from_utf8(&entry.path.0) else { return true };
            let name = path.rsplit('/').next().unwrap_or(path);
            let fork = name.trim_start_matches(|c: char| c.is_ascii_digit());
            let relation = &path[..path.len() - fork.len()];
            let Some(new) = self.renamed.get(relation) else { return !taken.contains(relation) };
            entry.path = FilePath(format!("{new}{fork}").into_bytes());
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::manifest::{ManifestEntry, Pack};

    #[test]
    fn files_and_packs_get_their_new_names() {
        let file = |path: &str| {
            let kind = EntryKind::File { bytes: 0, parts: Vec::new(), seen: None };
            ManifestEntry { path: FilePath(path.into()), mode: 0o600, kind }
        };
        let pack = |id: &str| Pack { id: id.into(), bytes: 1, contents: None, needs: Vec::new() };
        let entries = ["base/1/20", "base/1/20_vm.1", "base/1/200", "base/5/9"].map(file).into();
        let mut list =
            FileList { entries, packs: ["a", "b.6"].map(pack).into(), ..FileList::default() };
        let renamed = [("base/1/20".to_owned(), "base/5/9".to_owned())].into();
        Predecessor { system: "7".to_owned(), renamed }.translate(&mut list);
        assert_eq!(list.entries, ["base/5/9", "base/5/9_vm.1", "base/1/200"].map(file));
        assert_eq!(list.packs, ["a.7", "b.6"].map(pack));
    }
}
