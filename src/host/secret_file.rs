//! The permissions that a file with a secret must have.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::{Gid, getegid, getgroups};

/// Directory in which systemd provides credentials to services (systemd.exec(5), "Credentials").
const SYSTEMD_CREDENTIALS_DIR: &str = "/run/credentials";

/// Checks whether a file is protected well enough to hold a secret.
///
/// Its group may read it in two cases. Root has granted that to a group of this process, as in a
/// Kubernetes Secret. Or it is a systemd credential, whose ACL shows as group permission.
pub fn is_private(path: &Path, meta: &Metadata) -> bool {
    let is_granted = meta.uid() == 0 && is_own_group(Gid::from_raw(meta.gid()));
    let forbidden = if is_granted || is_systemd_credential(path) { 0o037 } else { 0o077 };
    meta.mode() & forbidden == 0
}

/// Says how to correct a file that is not [private](is_private).
pub fn hint(path: &Path) -> String {
    format!(
        "run `chmod 0600 {}`, or mount it with mode 0440, owner root and group {}",
        path.display(),
        getegid()
    )
}

fn is_own_group(group: Gid) -> bool {
    group == getegid() || getgroups().is_ok_and(|groups| groups.contains(&group))
}

fn is_systemd_credential(path: &Path) -> bool {
    let given = std::env::var_os("CREDENTIALS_DIRECTORY").filter(|dir| !dir.is_empty());
    given.is_some_and(|dir| path.starts_with(dir)) || path.starts_with(SYSTEMD_CREDENTIALS_DIR)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, chown};

    use super::*;

    #[test]
    fn only_root_can_grant_access_and_only_to_our_group() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with_mode = |mode| {
            fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).unwrap();
            fs::metadata(file.path()).unwrap()
        };
        let accepts = |mode| is_private(file.path(), &with_mode(mode));
        let is_root = nix::unistd::geteuid().is_root();
        assert_eq!([0o600, 0o440, 0o640].map(accepts), [true, is_root, is_root]);
        assert_eq!([0o444, 0o660, 0o450].map(accepts), [false; 3]);
        if is_root {
            for (user, group) in [(0, 4711), (4711, getegid().as_raw())] {
                chown(file.path(), Some(user), Some(group)).unwrap();
                assert!(!accepts(0o440), "{user}:{group}");
            }
        }
        let credential = Path::new(SYSTEMD_CREDENTIALS_DIR).join("quorate.service/secret");
        assert!(is_private(&credential, &with_mode(0o440)));
    }
}
