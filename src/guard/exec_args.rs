//! Converts a request to start PostgreSQL into the C strings and arrays that system calls take.

use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::{io, ptr};

use crate::spec::{Credentials, StartSpec};

/// NUL-terminated strings and null-terminated arrays for exec. They are built before the fork, so
/// the child only reads them.
pub struct ExecArgs {
    /// Path of the program to execute.
    pub program: CString,
    pub argv: CStringArray,
    /// Environment, as `NAME=value`.
    pub env: CStringArray,
    /// User and groups that the child process switches to before exec.
    pub credentials: Option<Credentials>,
    pub working_dir: CString,
    /// File that receives the postmaster's standard output and error.
    pub log_file: CString,
    /// File mode creation mask.
    pub umask: libc::mode_t,
    /// The guard's original `oom_score_adj`. The guard exempts itself from the OOM killer, and its
    /// child gets this value back.
    pub oom_score_adj: Option<CString>,
}

/// An array of C strings for `execve(2)`.
pub struct CStringArray {
    // Owns the strings that `pointers` refers to.
    _strings: Vec<CString>,
    pointers: Vec<*const libc::c_char>,
}

impl CStringArray {
    fn new(strings: Vec<CString>) -> CStringArray {
        // A CString's bytes are on the heap, so moving the vector does not move them.
        let mut pointers: Vec<_> = strings.iter().map(|s| s.as_ptr()).collect();
        pointers.push(ptr::null());
        CStringArray { _strings: strings, pointers }
    }

    /// Returns the null-terminated array.
    pub fn as_ptr(&self) -> *const *const libc::c_char {
        self.pointers.as_ptr()
    }
}

impl ExecArgs {
    /// Converts the PostgreSQL start parameters in `spec` to C strings for exec. Fails if a string
    /// contains a NUL.
    pub fn new(spec: &StartSpec, oom_score_adj: Option<&str>) -> io::Result<ExecArgs> {
        let c = |s: &OsStr| CString::new(s.as_bytes());
        let argv = spec.argv.iter().map(|s| CString::new(s.as_str()));
        let env = spec.env.iter().map(|(name, value)| CString::new(format!("{name}={value}")));
        Ok(ExecArgs {
            program: c(spec.program.as_os_str())?,
            argv: CStringArray::new(argv.collect::<Result<_, _>>()?),
            env: CStringArray::new(env.collect::<Result<_, _>>()?),
            credentials: spec.credentials.clone(),
            working_dir: c(spec.working_dir.as_os_str())?,
            log_file: c(spec.log_file.as_os_str())?,
            umask: spec.umask & 0o777,
            oom_score_adj: oom_score_adj.map(CString::new).transpose()?,
        })
    }
}
