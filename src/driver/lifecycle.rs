//! Starting, sealing, promoting and stopping the server.

pub(crate) mod process;
pub(crate) mod promotion;
pub(crate) mod seal;
pub(crate) mod shutdown;
pub(crate) mod stalled_start;
pub(crate) mod start_failure;
