//! Child processes that do not outlive their test.

use std::ops::{Deref, DerefMut};
use std::process::{Child, Command};

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct ChildGuard(Child);

impl ChildGuard {
    #[track_caller]
    pub fn start(command: &mut Command) -> Self {
        match command.spawn() {
            Ok(child) => Self(child),
            Err(error) => panic!("{command:?}: {error}; `make setup` installs missing programs"),
        }
    }
}

impl Deref for ChildGuard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for ChildGuard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
