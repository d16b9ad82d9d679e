//! Registry of fuzz targets.

mod apply;
mod conf;
mod config;
mod controldata;
mod guard;
mod history;
mod plan;
mod proxy;
mod raft_store;
mod raft_wire;
mod request;
mod session;
mod tools;

pub struct FuzzTarget {
    /// Name of the target and of its input directories.
    pub name: &'static str,
    /// Maximum useful input length, in bytes.
    pub bytes_max: usize,
    /// Runs one input, and panics if a property is violated.
    pub run: fn(&[u8]),
}

const fn target(name: &'static str, bytes_max: usize, run: fn(&[u8])) -> FuzzTarget {
    FuzzTarget { name, bytes_max, run }
}

pub const TARGETS: &[FuzzTarget] = &[
    target("apply", 2048, apply::run),
    target("conf", 2048, conf::run),
    target("config", 8192, config::run),
    target("controldata", 8192, controldata::run),
    target("guard", 1024, guard::run),
    target("history", 2048, history::run),
    target("plan", 2048, plan::run),
    target("proxy", 1024, proxy::run),
    target("raft_store", 1024, raft_store::run),
    target("raft_wire", 4096, raft_wire::run),
    target("request", 256, request::run),
    target("session", 4096, session::run),
    target("tools", 2048, tools::run),
];

/// Looks up a target by name.
pub fn find(name: &str) -> Option<&'static FuzzTarget> {
    TARGETS.iter().find(|t| t.name == name)
}
