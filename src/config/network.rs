//! Network addresses and address ranges, as the configuration writes them.

pub(crate) mod address;
pub(crate) mod cidr;
