//! Converts errors of PostgreSQL's tools and of the guard to driver errors.
//!
//! Each error is classified as retryable, as an unknown outcome, or as a definite failure.

use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_postgres::auth::credentials;
use quorate_postgres::config::manual_edits;
use quorate_postgres::data_dir::layout;
use quorate_postgres::files;
use quorate_postgres::process::{os_user, start};
use quorate_postgres::sql::connection;
use quorate_postgres::tools::{basebackup, controldata, initdb, rewind};

pub(super) type Result<T> = std::result::Result<T, Error>;

/// Builds the error for a definite failure.
pub(super) fn failed(error: impl ToString) -> Error {
    Error::Failed(error.to_string())
}

/// Builds the error for a step that timed out, whose outcome is unknown.
pub(super) fn timed_out(what: impl Into<String>, after: Duration) -> Error {
    Error::TimedOut { what: what.into(), seconds: after.as_secs_f64().ceil() as u64 }
}

/// Converts a SQL error for a step that is safe to retry.
pub(super) fn sql(error: connection::Error) -> Error {
    match error {
        connection::Error::CannotConnectNow(_)
        | connection::Error::ConnectionLost(_)
        | connection::Error::QueueFull => Error::NotReady(error.to_string()),
        connection::Error::Timeout(after) => timed_out("a statement", after),
        other => Error::Failed(other.to_string()),
    }
}

pub(super) fn start(error: start::Error) -> Error {
    match &error {
        start::Error::OtherVersion { .. }
        | start::Error::Control(controldata::Error::Unsupported(_))
        | start::Error::Mode { .. }
        | start::Error::Owner { .. }
        | start::Error::Port { .. }
        | start::Error::Run(_)
        | start::Error::Layout(_)
        | start::Error::File(_) => Error::Host(error.to_string()),
        _ => Error::Failed(error.to_string()),
    }
}

pub(super) fn guard(error: quorate_guard::Error) -> Error {
    match error {
        quorate_guard::Error::TimedOut { after } => {
            timed_out("waiting for the guard to respond", after)
        }
        quorate_guard::Error::NotEmpty { after } => {
            timed_out("waiting for PostgreSQL processes to exit", after)
        }
        quorate_guard::Error::Refused(
            quorate_guard::GuardRefusal::NoFencing { .. }
            | quorate_guard::GuardRefusal::System { .. }
            | quorate_guard::GuardRefusal::Failed { .. },
        )
        | quorate_guard::Error::AnotherGuard { .. }
        | quorate_guard::Error::EarlierTree { .. }
        | quorate_guard::Error::NotStarted { .. }
        | quorate_guard::Error::Io { .. } => Error::Host(error.to_string()),
        other => Error::Failed(other.to_string()),
    }
}

pub(super) fn initdb(error: initdb::Error) -> Error {
    match error {
        initdb::Error::Layout(_) | initdb::Error::File(_) => Error::Host(error.to_string()),
        other => Error::Failed(other.to_string()),
    }
}

pub(super) fn rewind(error: rewind::Error) -> Error {
    match error {
        rewind::Error::Run(error) => run(error),
        rewind::Error::Layout(_) | rewind::Error::File(_) => Error::Host(error.to_string()),
        other => Error::Failed(other.to_string()),
    }
}

pub(super) fn copy(error: basebackup::Error) -> Error {
    match error {
        basebackup::Error::Run(error @ os_user::Error::Failed { .. }) => {
            Error::CopyFailed(error.to_string())
        }
        basebackup::Error::Resume(_) | basebackup::Error::Outdated(_) => {
            Error::CopyFailed(error.to_string())
        }
        basebackup::Error::Run(error) => run(error),
        basebackup::Error::Layout(_) => Error::Host(error.to_string()),
        other => Error::Failed(other.to_string()),
    }
}

pub(super) fn run(error: os_user::Error) -> Error {
    match &error {
        os_user::Error::Timeout { program, deadline, .. } => timed_out(program.clone(), *deadline),
        os_user::Error::Failed { .. } | os_user::Error::Io { .. } => {
            Error::Failed(error.to_string())
        }
        _ => Error::Host(error.to_string()),
    }
}

pub(super) fn control(error: controldata::Error) -> Error {
    Error::Failed(error.to_string())
}

pub(super) fn file(error: files::Error) -> Error {
    Error::Host(error.to_string())
}

pub(super) fn revert(error: manual_edits::ResetOverridesError) -> Error {
    match error {
        manual_edits::ResetOverridesError::Sql(error) => sql(error),
        manual_edits::ResetOverridesError::File(error) => file(error),
    }
}

pub(super) fn directory(error: layout::Error) -> Error {
    Error::Host(error.to_string())
}

pub(super) fn credentials(error: credentials::Error) -> Error {
    Error::Host(error.to_string())
}
