//! Parses a unit's `ExecStart` command to decide whether it starts PostgreSQL on a given data
//! directory. A command that only mentions the directory, such as a backup, does not count.

use std::path::Path;

use super::{DebianCluster, canonical};

/// The data directory that a systemd unit's command is checked against, and the context in which
/// the command runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct MatchContext<'a> {
    /// Canonical path of the data directory.
    pub data_dir: &'a Path,
    /// Value of `PGDATA` in the environment of the systemd unit's command.
    pub pgdata: Option<&'a str>,
    /// The Debian clusters that use this data directory.
    pub debian: &'a [DebianCluster],
}

/// A program that runs another program, and its options that take a value.
struct Wrapper {
    name: &'static str,
    value_options: &'static [&'static str],
    /// Number of positional arguments that a wrapper program takes before the command that it runs.
    positional_args: usize,
}

const WRAPPERS: &[Wrapper] = &[
    Wrapper { name: "chroot", value_options: &[], positional_args: 1 },
    Wrapper { name: "env", value_options: &["-u", "-C", "--unset", "--chdir"], positional_args: 0 },
    Wrapper { name: "exec", value_options: &["-a"], positional_args: 0 },
    Wrapper {
        name: "ionice",
        value_options: &["-c", "-n", "--class", "--classdata"],
        positional_args: 0,
    },
    Wrapper { name: "nice", value_options: &["-n", "--adjustment"], positional_args: 0 },
    Wrapper { name: "nohup", value_options: &[], positional_args: 0 },
    Wrapper {
        name: "numactl",
        value_options: &["-i", "-p", "-P", "-m", "-N", "-C", "-w"],
        positional_args: 0,
    },
    Wrapper {
        name: "runuser",
        value_options: &["-u", "-g", "-G", "-w", "--user", "--group", "--supp-group"],
        positional_args: 0,
    },
    Wrapper {
        name: "setpriv",
        value_options: &[
            "--reuid",
            "--ruid",
            "--euid",
            "--regid",
            "--rgid",
            "--egid",
            "--groups",
            "--securebits",
            "--pdeathsig",
            "--inh-caps",
            "--ambient-caps",
            "--bounding-set",
            "--selinux-label",
            "--apparmor-profile",
        ],
        positional_args: 0,
    },
    Wrapper { name: "setsid", value_options: &[], positional_args: 0 },
    Wrapper {
        name: "sudo",
        value_options: &[
            "-u", "-g", "-h", "-p", "-C", "-r", "-t", "-T", "-U", "-D", "-R", "--user", "--group",
        ],
        positional_args: 0,
    },
    Wrapper { name: "taskset", value_options: &[], positional_args: 1 },
];

/// Programs that pass a command line to a shell.
const SHELLS: &[&str] = &["sh", "bash", "dash", "su", "runuser"];

/// Whether a systemd `ExecStart` line starts PostgreSQL on the given data directory.
pub(super) fn starts_server(line: &str, context: &MatchContext<'_>) -> bool {
    // Strip systemd's special prefixes. With `@`, the second word is the program's `argv[0]`.
    let bare = line.trim_start_matches(['-', '@', ':', '+', '!', '|']);
    let renamed = line.get(..line.len() - bare.len()).is_some_and(|prefix| prefix.contains('@'));
    let mut all = split_words(bare);
    if renamed && all.len() > 1 {
        all.remove(1);
    }
    command_starts_server(&all, context, 0)
}

/// Checks whether a command starts PostgreSQL on the given data directory. `depth` counts the
/// enclosing wrappers and shells.
fn command_starts_server(words: &[String], context: &MatchContext<'_>, depth: usize) -> bool {
    const DEPTH_MAX: usize = 8;
    let Some((program, arguments)) = words.split_first().filter(|_| depth < DEPTH_MAX) else {
        return false;
    };
    let name = program.rsplit('/').next().unwrap_or_default();
    let is_start = || arguments.iter().any(|word| word == "start" || word == "restart");
    match name {
        "postgres" | "postmaster" => names_data_dir(arguments, context),
        "pg_ctl" => is_start() && names_data_dir(arguments, context),
        "pg_ctlcluster" => {
            let has = |word: &str| arguments.iter().any(|argument| argument == word);
            let ours = |d: &DebianCluster| has(&d.version) && has(&d.name);
            is_start()
                && context
                    .debian
                    .iter()
                    .any(|d| ours(d) || has(&format!("{}-{}", d.version, d.name)))
        }
        _ => {
            if SHELLS.contains(&name)
                && let Some(line) = shell_command(name, arguments)
            {
                let parts = line.split(['\n', ';', '&', '|']);
                return parts.into_iter().any(|part| {
                    command_starts_server(&self::split_words(part), context, depth + 1)
                });
            }
            let wrapper = WRAPPERS.iter().find(|w| w.name == name);
            wrapper.is_some_and(|w| {
                command_starts_server(wrapped_command(arguments, w), context, depth + 1)
            })
        }
    }
}

/// Returns the argument of the shell's own `-c` option, if any.
fn shell_command<'a>(name: &str, arguments: &'a [String]) -> Option<&'a str> {
    let options = || arguments.iter().take_while(|word| *word != "--");
    // With `-u`, `runuser` runs a program directly, without a shell.
    if name == "runuser" && options().any(|word| word == "-u" || word.starts_with("--user")) {
        return None;
    }
    // Also match combined options, such as `-lc`.
    let is_command_option = |word: &String| {
        let short = word.starts_with('-') && !word.starts_with("--") && word.ends_with('c');
        short || word == "--command"
    };
    let whole = options().find_map(|word| word.strip_prefix("--command="));
    whole.or_else(|| {
        options().skip_while(|word| !is_command_option(word)).nth(1).map(String::as_str)
    })
}

/// Returns the command that a wrapper program runs, with its arguments.
fn wrapped_command<'a>(arguments: &'a [String], wrapper: &Wrapper) -> &'a [String] {
    let mut before = wrapper.positional_args;
    let mut rest = arguments;
    while let Some((word, after)) = rest.split_first() {
        rest = after;
        if word == "--" {
            return rest.get(before..).unwrap_or_default();
        } else if wrapper.value_options.contains(&word.as_str()) {
            rest = rest.get(1..).unwrap_or_default();
        } else if word.starts_with('-') || (word.contains('=') && !word.starts_with('/')) {
            // Skip an option or a variable assignment.
        } else if before > 0 {
            before -= 1;
        } else {
            let at = arguments.len() - rest.len() - 1;
            return arguments.get(at..).unwrap_or_default();
        }
    }
    rest
}

/// Checks whether the arguments of `postgres` or `pg_ctl` name the data directory, falling back to
/// `PGDATA`.
fn names_data_dir(arguments: &[String], context: &MatchContext<'_>) -> bool {
    // `data_directory` takes precedence over `-D`, which then locates only the configuration.
    let (mut dir, mut setting) = (None, None);
    let value = |word: &str| {
        let (name, value) = word.split_once('=')?;
        let name = name.trim_start_matches('-').replace('-', "_");
        (name == "data_directory").then(|| value.to_owned())
    };
    let mut words = arguments.iter().map(String::as_str).peekable();
    while let Some(word) = words.next() {
        if ["-D", "--pgdata"].contains(&word) {
            dir = words.next().or(dir);
        } else if let Some(path) = word.strip_prefix("--pgdata=").or(word.strip_prefix("-D")) {
            dir = Some(path);
        } else if word == "-c" {
            // For `pg_ctl`, `-c` takes no value.
            setting = words.next_if(|w| w.contains('=')).and_then(value).or(setting);
        } else if word.starts_with("--") {
            setting = value(word).or(setting);
        }
    }
    let pgdata = context.pgdata.unwrap_or_default();
    let path = setting.unwrap_or_else(|| dir.unwrap_or(pgdata).to_owned());
    let path = path.replace("${PGDATA}", pgdata).replace("$PGDATA", pgdata);
    path.starts_with('/') && canonical(Path::new(&path)) == context.data_dir
}

/// Splits a line into words, honoring quotes, as systemd and shells do.
pub(super) fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            (c, Some(open)) if c == open => quote = None,
            ('\\', q) if q != Some('\'') => word.get_or_insert_default().extend(chars.next()),
            (c, Some(_)) => word.get_or_insert_default().push(c),
            ('"' | '\'', None) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (c, None) if c.is_whitespace() => words.extend(word.take()),
            (c, None) => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(line: &str, pgdata: Option<&str>) -> bool {
        let debian =
            [DebianCluster { dir: "/c".into(), version: "15".into(), name: "main".into() }];
        let context = MatchContext { data_dir: Path::new("/srv/pg"), pgdata, debian: &debian };
        starts_server(line, &context)
    }

    #[test]
    fn detects_start_commands() {
        for line in [
            "/usr/bin/postgres -D /srv/pg",
            "/usr/bin/postgres -D/srv/pg/ -c shared_buffers=1GB",
            "@/usr/bin/postmaster postmaster -D ${PGDATA}",
            "-!/usr/bin/postgres",
            "/usr/bin/pg_ctl --pgdata=/srv/pg -w start",
            "/usr/bin/pg_ctl restart -c -D \"/srv/pg\"",
            "/usr/bin/postgres -D /etc/pg -c data_directory=/srv/pg",
            "/usr/bin/postgres -D /etc/pg --data-directory=/srv/pg",
            "/sbin/runuser -u postgres -- /usr/bin/postgres -c port=1 -D /srv/pg",
            "/sbin/runuser postgres -c 'pg_ctl -D /srv/pg start'",
            "/bin/su - postgres -c '/usr/bin/pg_ctl start -D /srv/pg -l /tmp/log'",
            "/usr/bin/sudo -u postgres LANG=C pg_ctl start -D /srv/pg",
            "/usr/bin/setpriv --reuid postgres --init-groups postgres -D /srv/pg",
            "/usr/bin/env -u X A=b nice -n 5 ionice -c 2 -n 0 postgres -D /srv/pg",
            "/usr/sbin/chroot --userspec=postgres / postgres -D /srv/pg",
            "/usr/bin/numactl --interleave=all postgres -D /srv/pg",
            "/bin/sh -c 'cd / && exec /usr/bin/postgres -D /srv/pg'",
            "/usr/bin/pg_ctlcluster 15 main start",
            "/usr/bin/pg_ctlcluster --skip-systemctl-redirect 15-main start",
        ] {
            assert!(starts(line, Some("/srv/pg")), "{line}");
        }
        assert!(starts("/usr/bin/postgres -D /srv/pg", None));
    }

    #[test]
    fn ignores_commands_that_only_mention_the_directory() {
        for line in [
            "runuser -u postgres -- wal-g backup-push /srv/pg",
            "/usr/bin/pgbackrest --pg1-path=/srv/pg --pg1-user=postgres backup",
            "chown -R postgres /srv/pg",
            "tar c /srv/pg /x/postgres",
            "/usr/bin/pg_ctl -D /srv/pg reload",
            "/usr/bin/pg_ctl -D /srv/pg stop",
            "/usr/bin/pg_ctlcluster 15 main stop",
            "/usr/bin/pg_ctlcluster 15 other start",
            "/usr/bin/postgres -D /srv/other",
            "/usr/bin/postgres -D /srv/pg -c data_directory=/srv/other",
            "/usr/bin/pg_basebackup -U postgres -D /srv/pg",
            "/bin/su postgres -c 'pg_dumpall; echo postgres -D /srv/pg'",
            "/usr/bin/postgres_exporter -D /srv/pg",
            "/usr/bin/env",
            "",
        ] {
            assert!(!starts(line, Some("/srv/pg")), "{line}");
        }
        assert!(!starts("/usr/bin/postgres", Some("/srv/other")));
        assert!(!starts("/usr/bin/postgres", None));
    }
}
