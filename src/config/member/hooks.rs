//! Sections `[hooks]` and `[member.hooks]`: programs that run when a member's role changes.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{User, geteuid};
use quorate_host::fs;

use crate::parse::section::Section;
use crate::{Config, ConfigProblem, MemberConfig, RUN_AS_DEFAULT};

/// Default timeout of a hook, in milliseconds.
const DEFAULT_TIMEOUT_MS: u64 = 10_000;
/// Default timeout of the `before_promotion` hook. It is short because the cluster has no primary
/// meanwhile.
const BEFORE_PROMOTION_TIMEOUT_MS: u64 = 2_000;
/// Maximum configurable timeout of the `before_promotion` hook, in milliseconds.
pub const BEFORE_PROMOTION_TIMEOUT_MS_MAX: u64 = 20_000;

/// The hooks of a member. Every path is absolute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hooks {
    /// Run after the role has changed: `<program> cluster member role epoch`, where the role is
    /// `primary`, `standby`, `fenced` or `stopped`.
    pub on_role_change: Option<PathBuf>,
    /// Run before a promotion, which waits for it: `<program> cluster member epoch`.
    pub before_promotion: Option<PathBuf>,
    /// Whether the member abandons its promotion if the `before_promotion` hook fails. Otherwise it
    /// is promoted anyway.
    pub before_promotion_required: bool,
    /// Timeout of `before_promotion`.
    pub before_promotion_timeout_ms: u64,
    /// Run once, on the member that created the first data directory, as soon as it accepts writes:
    /// `<program> cluster member connection-string`.
    pub after_bootstrap: Option<PathBuf>,
    /// Timeout of all hooks except `before_promotion`, in milliseconds.
    pub timeout_ms: u64,
    /// The user that hooks run as; `None` for the user that PostgreSQL runs as.
    pub run_as: Option<String>,
}

impl Default for Hooks {
    fn default() -> Self {
        Self {
            on_role_change: None,
            before_promotion: None,
            before_promotion_required: false,
            before_promotion_timeout_ms: BEFORE_PROMOTION_TIMEOUT_MS,
            after_bootstrap: None,
            timeout_ms: DEFAULT_TIMEOUT_MS,
            run_as: None,
        }
    }
}

impl Hooks {
    /// Returns the option name and path of each configured hook.
    fn configured(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        [
            ("on_role_change", &self.on_role_change),
            ("before_promotion", &self.before_promotion),
            ("after_bootstrap", &self.after_bootstrap),
        ]
        .into_iter()
        .filter_map(|(key, path)| Some((key, path.as_deref()?)))
    }
}

/// Reads a `[hooks]` or `[member.hooks]` section of the configuration file.
pub(crate) fn read(mut s: Section, problems: &mut Vec<ConfigProblem>) -> Hooks {
    let mut program = |key: &'static str| {
        let text = s.text(key, "\"/etc/quorate/hooks/program\"")?;
        if !text.starts_with('/') {
            let hint = "use the full path of the program, starting with /";
            s.refuse(key, format!("{text:?}"), "is not an absolute path", hint);
            return None;
        }
        Some(PathBuf::from(text))
    };
    let on_role_change = program("on_role_change");
    let before_promotion = program("before_promotion");
    let after_bootstrap = program("after_bootstrap");
    let before_promotion_required = s.flag("before_promotion_required", false);
    if before_promotion_required && before_promotion.is_none() && s.is_clean() {
        let hint = "set before_promotion, or remove before_promotion_required";
        s.refuse("before_promotion_required", "true", "requires a before_promotion hook", hint);
    }
    let before_promotion_timeout_ms = s.number_or(
        "before_promotion_timeout_ms",
        100..=BEFORE_PROMOTION_TIMEOUT_MS_MAX,
        BEFORE_PROMOTION_TIMEOUT_MS,
    );
    let timeout_ms = s.number_or("timeout_ms", 100..=600_000, DEFAULT_TIMEOUT_MS);
    let run_as = s.text("run_as", "\"postgres\"");
    s.finish(problems);
    Hooks {
        on_role_change,
        before_promotion,
        before_promotion_required,
        before_promotion_timeout_ms,
        after_bootstrap,
        timeout_ms,
        run_as,
    }
}

/// Checks that every hook is a program that its user can execute and that other users cannot
/// modify.
pub(crate) fn check_machine(config: &Config) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    for member in &config.members {
        let key = |name: &str| format!("{}.hooks.{name}", member.key());
        let user = match hook_user(member) {
            Ok(user) => user,
            Err((problem, hint)) => {
                let name = member.hooks.run_as.as_deref().unwrap_or_default();
                problems.push(ConfigProblem::new(key("run_as"), name, problem, hint));
                continue;
            }
        };
        for (name, path) in member.hooks.configured() {
            if let Some((problem, hint)) = check_program(path, user.as_ref()) {
                problems.push(ConfigProblem::new(key(name), path.display(), problem, hint));
            }
        }
    }
    problems
}

type ProblemAndHint = (String, String);

/// Resolves the user that hooks run as. Returns `None` if the current UID has no name, or if the
/// member's own user is unknown, which is reported separately.
fn hook_user(member: &MemberConfig) -> Result<Option<User>, ProblemAndHint> {
    let root = geteuid().is_root();
    let name = match (&member.hooks.run_as, &member.run_as, root) {
        (Some(name), _, _) => name.as_str(),
        (None, Some(name), true) => name.as_str(),
        (None, None, true) => RUN_AS_DEFAULT,
        (None, _, false) => return Ok(User::from_uid(geteuid()).ok().flatten()),
    };
    let found = User::from_name(name).ok().flatten();
    if member.hooks.run_as.is_none() {
        return Ok(found);
    }
    match found {
        None => Err((
            "user does not exist on this host".to_owned(),
            "create the user, or set an existing one".to_owned(),
        )),
        Some(user) if !root && user.uid != geteuid() => Err((
            "only root can run hooks as another user".to_owned(),
            "remove run_as, or start hanode as root".to_owned(),
        )),
        found => Ok(found),
    }
}

/// Returns the reason why a hook program must not be run, if any. Checks mode bits only, not ACLs.
fn check_program(path: &Path, user: Option<&User>) -> Option<ProblemAndHint> {
    let refuse = |problem: String, hint: String| Some((problem, hint));
    let meta = match fs::metadata(path) {
        Ok(meta) => meta,
        Err(e) => {
            let hint = "install the program at this path, or remove the hook".to_owned();
            return refuse(format!("could not stat file: {e}"), hint);
        }
    };
    if !meta.is_file() {
        return refuse(
            "is not a regular file".to_owned(),
            "set the path of an executable file".to_owned(),
        );
    }
    if meta.mode() & 0o022 != 0 {
        let hint = format!("run `chmod go-w {}`", path.display());
        return refuse("is writable by group or others".to_owned(), hint);
    }
    let user = user?;
    let (uid, gid) = (user.uid.as_raw(), user.gid.as_raw());
    let trusted = [0, geteuid().as_raw(), uid];
    if !trusted.contains(&meta.uid()) || (uid == 0 && meta.uid() != 0) {
        let hint = format!("review the program, then run `chown root {}`", path.display());
        return refuse(format!("is owned by UID {}, which could modify it", meta.uid()), hint);
    }
    let bit = match (meta.uid() == uid, meta.gid() == gid) {
        _ if uid == 0 => 0o111,
        (true, _) => 0o100,
        (false, true) => 0o010,
        (false, false) => 0o001,
    };
    if meta.mode() & bit == 0 {
        let hint = format!("run `chmod +x {}`", path.display());
        return refuse(format!("is not executable by user {}", user.name), hint);
    }
    let world_writable = path.ancestors().skip(1).find(|dir| {
        fs::metadata(dir).is_ok_and(|m| m.mode() & 0o002 != 0 && m.mode() & 0o1000 == 0)
    })?;
    let hint = format!("move the program, or run `chmod o-w {}`", world_writable.display());
    refuse(format!("is in the world-writable directory {}", world_writable.display()), hint)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn paths_must_be_absolute_and_timeouts_bounded() {
        let read = |text: &str| {
            let mut problems = Vec::new();
            let hooks = read(Section::new("hooks", text.parse().unwrap()), &mut problems);
            (hooks, problems.into_iter().map(|p| p.to_string()).collect::<Vec<_>>())
        };
        assert_eq!(read(""), (Hooks::default(), vec![]));
        let (hooks, problems) = read("on_role_change = '/x'\ntimeout_ms = 500");
        assert_eq!((hooks.on_role_change, hooks.timeout_ms), (Some("/x".into()), 500));
        assert!(problems.is_empty(), "{problems:?}");
        for (text, part) in [
            ("on_role_change = 'x'", "is not an absolute path"),
            ("before_promotion_timeout_ms = 60000", "must be between 100 and 20000"),
            ("before_promotion_required = true", "requires a before_promotion hook"),
            ("on_rolechange = '/x'", "did you mean on_role_change?"),
        ] {
            let (_, problems) = read(text);
            assert!(problems.len() == 1 && problems[0].contains(part), "{text}: {problems:?}");
        }
    }

    #[test]
    fn programs_that_others_could_change_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hook");
        let user = User::from_uid(geteuid()).ok().flatten();
        let with = |mode: u32| {
            std::fs::write(&path, "#!/bin/sh\n").unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            check_program(&path, user.as_ref()).map(|(problem, _)| problem)
        };
        assert_eq!(with(0o755), None);
        assert!(with(0o775).unwrap().contains("writable by group or others"));
        assert!(with(0o757).unwrap().contains("writable by group or others"));
        if user.is_some() {
            assert!(with(0o644).unwrap().contains("not executable"));
        }
        assert!(check_program(dir.path(), None).unwrap().0.contains("not a regular file"));
        assert!(
            check_program(&dir.path().join("none"), None).unwrap().0.contains("could not stat")
        );
        with(0o755);
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
        assert!(
            user.is_none()
                || check_program(&path, user.as_ref()).unwrap().0.contains("world-writable")
        );
    }
}
