//! Small helpers for all tests: probing the machine, skipping, ports, directories and processes.

pub mod child;
pub mod host;
pub mod majors;
pub mod port;
pub mod scratch;
pub mod skip;
pub mod template;

pub use child::ChildGuard;
pub use host::Capability;

/// The directory into which Cargo built the programs: the parent of the running test's `deps`.
pub fn build_dir() -> std::path::PathBuf {
    let test = std::env::current_exe().expect("get the path of the test binary");
    test.ancestors().nth(2).expect("the test binary is in a build directory").to_owned()
}
