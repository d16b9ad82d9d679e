//! Where Linux distributions install PostgreSQL, and what they call its packages.

use std::fmt::Display;

use quorate_host::fs;

/// Directories of the binaries on Debian, on RHEL with the PGDG packages, and on SUSE.
pub(super) const BIN_DIRS: [&str; 3] =
    ["/usr/lib/postgresql/{major}/bin", "/usr/pgsql-{major}/bin", "/usr/lib/postgresql{major}/bin"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    Debian,
    RedHat,
    Suse,
}

impl Family {
    fn of_host() -> Option<Self> {
        let paths = ["/etc/os-release", "/usr/lib/os-release"];
        Self::parse(&paths.iter().find_map(|path| fs::read_to_string(path).ok())?)
    }

    /// Parses the text of os-release(5).
    fn parse(text: &str) -> Option<Self> {
        let values =
            text.lines().filter_map(|l| l.strip_prefix("ID=").or(l.strip_prefix("ID_LIKE=")));
        values.flat_map(|value| value.split([' ', '"', '\''])).find_map(|id| match id {
            "debian" | "ubuntu" => Some(Self::Debian),
            "rhel" | "centos" | "fedora" => Some(Self::RedHat),
            "suse" | "sles" => Some(Self::Suse),
            _ => None,
        })
    }
}

/// Names this host's package of a PostgreSQL server, as the object of "install".
pub fn server_package(major: impl Display) -> String {
    match Family::of_host() {
        Some(Family::Debian) => format!("the package postgresql-{major}"),
        Some(Family::RedHat) => format!("the package postgresql{major}-server from PGDG"),
        Some(Family::Suse) => format!("the package postgresql{major}-server"),
        None => format!("the server of PostgreSQL {major}"),
    }
}

/// Says how to install a locale on this host.
pub(crate) fn locale_hint() -> &'static str {
    match Family::of_host() {
        Some(Family::Debian) => "enable it in /etc/locale.gen and run `locale-gen`",
        Some(Family::RedHat) => "it is in the package glibc-langpack-LANGUAGE",
        Some(Family::Suse) => "it is in the package glibc-locale",
        None => "`localedef` creates it",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derivatives_belong_to_their_family() {
        for (text, family) in [
            ("NAME=\"Ubuntu\"\nID=ubuntu\nID_LIKE=debian\n", Some(Family::Debian)),
            ("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n", Some(Family::RedHat)),
            ("ID='opensuse-leap'\nID_LIKE='suse opensuse'\n", Some(Family::Suse)),
            ("ID=arch\nBUILD_ID=debian\n", None),
        ] {
            assert_eq!(Family::parse(text), family, "{text}");
        }
    }
}
