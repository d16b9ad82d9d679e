//! The memory that this process and its children may use.

use std::path::Path;

use crate::fs;

/// The host's memory, or the lowest limit of this process's cgroup and its ancestors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsableMemory {
    pub bytes: u64,
    /// Whether this is a container without a limit, whose share of the host is unknown.
    pub is_shared: bool,
}

/// Returns `None` if `/proc` cannot be read. Blocks on the file system.
pub fn usable() -> Option<UsableMemory> {
    let is_container = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
        || ["/.dockerenv", "/run/.containerenv"].iter().any(|file| fs::metadata(file).is_ok());
    from_files(|path| fs::read_to_string(path).ok(), is_container)
}

fn from_files(read: impl Fn(&Path) -> Option<String>, is_container: bool) -> Option<UsableMemory> {
    let meminfo = read(Path::new("/proc/meminfo"))?;
    let field = |name: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        value.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    };
    let total = field("MemTotal:")?;
    let mut limit = total;
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (root, files, group): (_, &[&str], _) = match Vec::from_iter(line.splitn(3, ':'))[..] {
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => continue,
        };
        // A container may have its own cgroup mounted at the root, which is the last ancestor.
        for dir in Path::new(group.trim_start_matches('/')).ancestors() {
            let texts = files.iter().filter_map(|file| read(&Path::new(root).join(dir).join(file)));
            limit = texts.filter_map(|text| text.trim().parse().ok()).fold(limit, u64::min);
        }
    }
    // Huge pages do not count against a cgroup's memory limit.
    let bytes = limit.saturating_add(field("Hugetlb:").unwrap_or(0)).min(total);
    Some(UsableMemory { bytes, is_shared: is_container && limit == total })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_applies() {
        for (cgroup, file, limit, bytes) in [
            ("0::/a/b", "a/b/memory.max", "max\n", 8192),
            ("0::/a/b", "a/memory.max", "4096\n", 4096),
            ("0::/", "memory.high", "2048\n", 2048),
            ("4:memory:/pod\n0::/", "memory/memory.limit_in_bytes", "1024\n", 1024),
            ("4:memory:/", "memory/memory.limit_in_bytes", "9223372036854771712\n", 8192),
        ] {
            let read = |path: &Path| match path.to_str()? {
                "/proc/meminfo" => Some("MemTotal:  8 kB\n".to_owned()),
                "/proc/self/cgroup" => Some(cgroup.to_owned()),
                _ => (path == Path::new("/sys/fs/cgroup").join(file)).then(|| limit.to_owned()),
            };
            let expected = UsableMemory { bytes, is_shared: bytes == 8192 };
            assert_eq!(from_files(read, true), Some(expected), "{file}");
        }
    }
}
