//! Tests of which recovery targets remain restorable, across several backup modules.

pub(crate) mod expiry;
