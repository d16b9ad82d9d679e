//! Marks a data directory that has gone back in time.
//!
//! A publisher does not send a change again once its subscriber has confirmed it, and reports no
//! error if asked for it. The subscriptions in such data would therefore skip rows. In a copy, they
//! would also consume the changes that the original needs.
//!
//! Only a primary can disable them, so [`super::subscription_block`] holds them back until then.

use std::path::Path;

use crate::files::{self, Error};
use crate::process::os_user::OsUser;

const MARKER_FILE: &str = "quorate.stale-subscriptions";

/// Makes the next promotion of this data disable its subscriptions.
pub fn mark(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, pgdata, || {
        files::write_atomic(&pgdata.join(MARKER_FILE), b"", 0o600, user)
    })
}

pub fn is_marked(pgdata: &Path) -> Result<bool, Error> {
    files::exists(&pgdata.join(MARKER_FILE))
}

pub fn unmark(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    if is_marked(pgdata)? {
        files::as_user(user, pgdata, || files::remove_if_exists(&pgdata.join(MARKER_FILE)))?;
    }
    Ok(())
}
