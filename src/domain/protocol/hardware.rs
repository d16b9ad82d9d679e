//! Tells a copy of a machine from its original by what the hypervisor reports.
//!
//! A clone that boots has a new UUID in its firmware. One that resumes with the original's memory
//! does not read that again, but its kernel learns of the resume. Both reveal the copies that
//! [`super::machine`] cannot: those with the original's address, and those of a whole cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The file in a node's data directory with the UUID of the machine that may use that directory.
pub const UUID_FILE: &str = "hardware-uuid";
/// The file in a node's data directory with its [`VmGeneration`].
pub const GENERATION_FILE: &str = "vm-generation";

/// A machine's SMBIOS system UUID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardwareUuid([u8; 16]);

impl HardwareUuid {
    pub fn parse(text: &str) -> Option<Self> {
        quorate_types::hex::decode(&text.trim().replace('-', ""))?.try_into().ok().map(Self)
    }

    /// SMBIOS 2.6 changed the byte order of the first three fields, so an update of the firmware or
    /// of the virtual hardware can reverse them.
    fn in_other_byte_order(mut self) -> Self {
        [0..4, 4..6, 6..8].into_iter().for_each(|field| self.0[field].reverse());
        self
    }
}

impl fmt::Display for HardwareUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = [0..4, 4..6, 6..8, 8..10, 10..16];
        f.write_str(&fields.map(|field| quorate_types::hex::encode(&self.0[field])).join("-"))
    }
}

/// The last time that a machine resumed with the memory of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VmGeneration {
    /// The kernel log shows no resume.
    Booted,
    /// The resume is the record with this sequence number in the kernel log of this boot.
    Resumed { boot_id: String, sequence: u64 },
    /// Saved after a resume, because a reboot or newer records remove it from the kernel log.
    Refused,
}

/// Why a machine may not use a node's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum HardwareChange {
    /// `found` is `None` on a machine without a UUID.
    OtherUuid { recorded: HardwareUuid, found: Option<HardwareUuid> },
    /// The machine is a copy or was reverted, and cannot tell which.
    Resumed,
}

impl HardwareChange {
    pub fn of_uuid(recorded: HardwareUuid, found: Option<HardwareUuid>) -> Option<Self> {
        let is_same = [Some(recorded), Some(recorded.in_other_byte_order())].contains(&found);
        (!is_same).then_some(Self::OtherUuid { recorded, found })
    }

    pub fn of_generation(recorded: &VmGeneration, found: &VmGeneration) -> Option<Self> {
        let is_new = ![recorded, &VmGeneration::Booted].contains(&found);
        (is_new || *recorded == VmGeneration::Refused).then_some(Self::Resumed)
    }

    /// Returns the file in the node's data directory that an operator deletes to accept the machine.
    pub fn file(self) -> &'static str {
        match self {
            Self::OtherUuid { .. } => UUID_FILE,
            Self::Resumed => GENERATION_FILE,
        }
    }
}

impl fmt::Display for HardwareChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::OtherUuid { recorded, found } = self else {
            return f.write_str("was resumed from a snapshot");
        };
        write!(f, "last ran on the machine with UUID {recorded}, ")?;
        match found {
            Some(found) => write!(f, "not {found}"),
            None => f.write_str("not on one without a UUID"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGINAL: &str = "4210a3c5-7d1e-4b62-9f08-5c3e2a6b7d01";

    #[test]
    fn only_another_machine_is_a_change() {
        let recorded = HardwareUuid::parse(ORIGINAL).unwrap();
        assert_eq!(recorded.to_string(), ORIGINAL);
        for (found, is_change) in [
            (ORIGINAL, false),
            // Linux before 4.17 prints uppercase.
            ("4210A3C5-7D1E-4B62-9F08-5C3E2A6B7D01\n", false),
            ("c5a31042-1e7d-624b-9f08-5c3e2a6b7d01", false),
            ("4210a3c5-7d1e-4b62-9f08-5c3e2a6b7d02", true),
            ("", true),
        ] {
            let change = HardwareChange::of_uuid(recorded, HardwareUuid::parse(found));
            assert_eq!(change.is_some(), is_change, "{found}");
        }
    }

    #[test]
    fn only_the_resume_before_the_first_start_is_accepted() {
        use VmGeneration::{Booted, Refused};
        let resumed =
            |boot: &str, sequence| VmGeneration::Resumed { boot_id: boot.to_owned(), sequence };
        for (recorded, found, is_change) in [
            (Booted, Booted, false),
            (Booted, resumed("a", 7), true),
            (resumed("a", 7), resumed("a", 7), false),
            (resumed("a", 7), Booted, false),
            (resumed("a", 7), resumed("a", 8), true),
            (resumed("a", 7), resumed("b", 7), true),
            (Refused, Booted, true),
        ] {
            let change = HardwareChange::of_generation(&recorded, &found);
            assert_eq!(change.is_some(), is_change, "{recorded:?} to {found:?}");
        }
    }
}
