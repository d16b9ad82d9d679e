//! Tells a copy of a machine from its original by the UUID in the firmware.
//!
//! That UUID is not on the disk, and hypervisors give each clone a new one. It reveals the copies
//! that [`super::machine`] cannot: those with the original's address, and those of a whole cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The file in a node's data directory with the UUID of the machine that may use that directory.
pub const RECORD_FILE: &str = "hardware-uuid";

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

/// A node's data directory on another machine than the one that it names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardwareChange {
    recorded: HardwareUuid,
    found: Option<HardwareUuid>,
}

impl HardwareChange {
    /// `found` is `None` on a machine without a UUID.
    pub fn detect(recorded: HardwareUuid, found: Option<HardwareUuid>) -> Option<Self> {
        let is_same = [Some(recorded), Some(recorded.in_other_byte_order())].contains(&found);
        (!is_same).then_some(Self { recorded, found })
    }
}

impl fmt::Display for HardwareChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "last ran on the machine with UUID {}, ", self.recorded)?;
        match self.found {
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
            let change = HardwareChange::detect(recorded, HardwareUuid::parse(found));
            assert_eq!(change.is_some(), is_change, "{found}");
        }
    }
}
