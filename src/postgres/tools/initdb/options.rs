//! Translates the cluster's `initdb` options to arguments, and checks that a host supports them.

use std::path::Path;
use std::time::Duration;

use quorate_config::ConfigProblem;
use quorate_domain::spec::initdb::{InitdbOptions, LocaleProvider, server_encoding};

use crate::process::binaries::{self, Binaries};
use crate::process::os_user::{self, Command, OsUser};

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// A data directory that can never exist. `initdb` validates its options before it fails on this.
const IMPOSSIBLE_PGDATA: &str = "/dev/null/quorate";
/// The first major version in which data checksums are the default.
const CHECKSUMS_BY_DEFAULT_MAJOR: u32 = 18;

/// Returns the arguments of `initdb` in version `major`, which must support the options.
pub(super) fn arguments(options: &InitdbOptions, major: u32) -> Vec<String> {
    let encoding = server_encoding(&options.encoding).unwrap_or(&options.encoding);
    let mut all = vec![
        format!("--encoding={encoding}"),
        format!("--wal-segsize={}", options.wal_segment_bytes >> 20),
    ];
    let locales = options.libc_locales().into_iter();
    all.extend(locales.map(|(option, locale)| format!("--{}={locale}", option.replace('_', "-"))));
    // Single-user mode reads the generated postgresql.conf, and its errors are parsed.
    all.push("--lc-messages=C".to_owned());
    if options.locale_provider != LocaleProvider::Libc {
        all.push(format!("--locale-provider={}", options.locale_provider.name()));
    }
    all.extend(options.icu_locale.iter().map(|locale| format!("--icu-locale={locale}")));
    all.extend(options.effective_builtin_locale().map(|name| format!("--builtin-locale={name}")));
    if options.data_checksums {
        all.push("--data-checksums".to_owned());
    } else if major >= CHECKSUMS_BY_DEFAULT_MAJOR {
        all.push("--no-data-checksums".to_owned());
    }
    all
}

/// Returns what this host lacks for `options`: a locale, ICU or a recent enough version. Writes
/// nothing.
///
/// `initdb` itself is asked, because only it knows its build. A new process also sees a locale that
/// was just installed, which the C library hides from a running one.
///
/// # Errors
/// `initdb` could not be run, or was killed. Nothing is known then.
pub async fn host_problem(
    binaries: &Binaries,
    user: &OsUser,
    options: &InitdbOptions,
) -> Result<Option<ConfigProblem>, os_user::Error> {
    if let Some(problem) = options.version_problem(binaries.major()) {
        return Ok(Some(problem));
    }
    let output = Command::new(&binaries.program("initdb"), user, CHECK_TIMEOUT)
        .args(arguments(options, binaries.major()))
        .args(["--auth", "reject", "--pgdata", IMPOSSIBLE_PGDATA])
        .run()
        .await?;
    match output.stderr.split_once("error: ") {
        Some((_, error)) if error.contains(IMPOSSIBLE_PGDATA) => Ok(None),
        Some((_, error)) => Ok(Some(explain(options, error))),
        None => os_user::check_exit_status("initdb", output).map(|_| None),
    }
}

/// Like [`host_problem`], for the installation and user that a member with these options would use.
///
/// # Errors
/// There is no such installation or user, or `initdb` could not be run.
pub async fn find_host_problem(
    bin_dir: Option<&Path>,
    run_as: Option<&str>,
    options: &InitdbOptions,
) -> Result<Option<ConfigProblem>, binaries::Error> {
    let user = OsUser::resolve(run_as)?;
    let binaries = Binaries::find(bin_dir, None, &user).await?;
    binaries.prefer_tested(&user).await;
    Ok(host_problem(&binaries, &user, options).await?)
}

/// Attributes an error of `initdb` to an option.
fn explain(options: &InitdbOptions, error: &str) -> ConfigProblem {
    let first = error.lines().next().unwrap_or_default();
    let refuse = |option: &str, value: &str, problem: &str, hint: &str| {
        ConfigProblem::new(format!("initdb.{option}"), format!("{value:?}"), problem, hint)
    };
    let is_named = |(_, locale): &(&str, &str)| first.contains(&format!("\"{locale}\""));
    if first.starts_with("invalid locale name")
        && let Some((option, locale)) = options.libc_locales().into_iter().find(is_named)
    {
        let hint = format!(
            "install the locale there ({}), or choose one that `locale -a` lists on every node",
            crate::process::distribution::locale_hint()
        );
        return refuse(option, locale, "is not installed", &hint);
    }
    if first.contains("ICU is not supported") {
        let problem = "is not supported by this build of PostgreSQL";
        let hint = "install a build with ICU there, or choose another locale_provider";
        return refuse("locale_provider", "icu", problem, hint);
    }
    if first.contains("encoding") {
        let needed = error.split_once("locale uses (").and_then(|(_, rest)| rest.split_once(')'));
        let problem = match needed {
            Some((needed, _)) => format!("does not match the locale, which requires {needed}"),
            None => format!("is rejected by initdb: {first}"),
        };
        let hint = "choose an encoding and a locale that match";
        return refuse("encoding", &options.encoding, &problem, hint);
    }
    let (option, locale) =
        options.icu_locale.as_ref().map_or(("locale", &options.locale), |icu| ("icu_locale", icu));
    refuse(option, locale, &format!("is rejected by initdb: {first}"), "choose another locale")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_arguments_depend_on_the_version() {
        let argument = |data_checksums, major| {
            let options = InitdbOptions { data_checksums, ..InitdbOptions::default() };
            arguments(&options, major).into_iter().find(|argument| argument.contains("checksums"))
        };
        assert_eq!(argument(true, 13).as_deref(), Some("--data-checksums"));
        assert_eq!(argument(false, 17), None);
        assert_eq!(argument(false, 18).as_deref(), Some("--no-data-checksums"));
    }

    #[test]
    fn errors_of_initdb_name_the_option() {
        let options = InitdbOptions {
            lc_ctype: Some("de_DE".into()),
            icu_locale: Some("xx".into()),
            ..InitdbOptions::default()
        };
        for (error, expected) in [
            ("invalid locale name \"de_DE\"\n", "initdb.lc_ctype = \"de_DE\": is not installed"),
            ("ICU is not supported in this build\n", "initdb.locale_provider = \"icu\": is not"),
            ("locale \"xx\" has unknown language \"xx\"\n", "initdb.icu_locale = \"xx\": is rej"),
            (
                "encoding mismatch\ninitdb: detail: The encoding you selected (UTF8) and the \
                 encoding that the selected locale uses (LATIN1) do not match.",
                "initdb.encoding = \"UTF8\": does not match the locale, which requires LATIN1",
            ),
        ] {
            let message = explain(&options, error).to_string();
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
