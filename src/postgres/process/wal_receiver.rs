//! Stops a standby's WAL receiver, which `pg_terminate_backend` cannot signal.

use std::io;

use super::{proc_stats, signals, titles};

/// Sends SIGTERM to the WAL receiver of `postmaster`. Returns `true` if there is none, nor a child
/// that is too young to tell. Reading a process title can block.
///
/// # Errors
/// The postmaster's children cannot be listed or signaled.
pub fn stop(postmaster: i32) -> io::Result<bool> {
    let mut is_stopped = true;
    for child in proc_stats::children(postmaster)? {
        // A backend sleeps without a title until its client speaks. A receiver sets its title first.
        let was_asleep = proc_stats::sample_process(child)?.is_some_and(|p| p.state == 'S');
        let found = is_receiver(&titles::read(child));
        is_stopped &= !found.unwrap_or(!was_asleep);
        if found == Some(true) {
            signals::terminate(child)?;
        }
    }
    Ok(is_stopped)
}

fn is_receiver(title: &str) -> Option<bool> {
    Some(titles::process_type(title)? == "walreceiver")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn titles_identify_the_receiver() {
        assert_eq!(is_receiver("postgres: main: walreceiver streaming 0/3000148\0"), Some(true));
        assert_eq!(is_receiver("postgres: walreceiver \0\0"), Some(true));
        assert_eq!(is_receiver("postgres: walreceiver: startup recovering 01"), Some(false));
        assert_eq!(is_receiver("postgres: main: app walreceiver [local] idle"), Some(false));
        assert_eq!(is_receiver("/usr/bin/postgres\0-D\0/data\0"), None);
        assert_eq!(is_receiver(""), None);
    }
}
