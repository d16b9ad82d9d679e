//! Why a server ended, by its own last words.
//!
//! Owns the reading of PostgreSQL's log in each of its formats (manual, section 20.8), and whom a
//! SQLSTATE blames (manual, appendix A). That is what counts, together with the kind of process that
//! gave up: words change with versions, and are looked at only where no code was logged.

use std::path::Path;

use quorate_types::{ClusterName, MemberName};

/// What tells a member's lines from those of other servers, which may log to the same directory.
pub fn mark(cluster: &ClusterName, member: &MemberName) -> String {
    format!("quorate:{cluster}:{member}/")
}

/// What a server that did not start is told to begin its lines with: its mark, the kind of process
/// and the SQLSTATE, which no other prefix has for certain.
pub fn telling_prefix(cluster: &ClusterName, member: &MemberName) -> String {
    format!("%m [%p] {}%b/%e ", mark(cluster, member))
}

/// Levels with which a server, or a part of it, gives up.
const LEVELS: [&str; 2] = ["FATAL", "PANIC"];
/// Kinds of processes whose FATAL ends the server (`process_pm_child_exit` in PostgreSQL's source).
/// That of every other ends nobody but itself: there are more of these in each version, and those of
/// extensions have names of their own.
const THE_SERVER: [&str; 7] = [
    "postmaster",
    "startup",
    "checkpointer",
    "background writer",
    "walwriter",
    "walsummarizer",
    "autovacuum launcher",
];
/// What a client is told with FATAL, where neither process nor code was logged.
const OF_CLIENTS: [&str; 9] = [
    "the database system is",
    "administrator command",
    "authentication failed",
    "no pg_hba.conf entry",
    "terminating ",
    "sorry, too many clients",
    "remaining connection slots",
    // From 18 on it begins with who could not.
    "could not connect to the primary server",
    "could not receive data from WAL stream",
];
/// What the machine says where no code was logged.
const OF_THE_MACHINE: [&str; 6] = [
    "No space left on device",
    "Disk quota exceeded",
    "lock file",
    "out of memory",
    "Too many open files",
    "Input/output error",
];

/// What is said of the directory of the WAL before anything is recovered.
const OF_PLACES: [&str; 2] = ["WAL directory", "missing directory"];

/// What a process gave up with.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Words {
    /// The message, with its detail and its hint, in one line.
    pub text: String,
    /// The SQLSTATE; empty where it was not logged.
    pub code: String,
    /// The kind of process, such as `startup`; empty where it was not logged.
    pub process: String,
    /// Whether they bear the mark of the member that is asked about.
    pub own: bool,
}

impl Words {
    /// Whether they prove that the data is at fault. What is not known proves nothing.
    pub fn blame_the_data(&self) -> bool {
        let recovering = self.process == "startup";
        match self.code.as_str() {
            _ if !self.own => false,
            // Damage that PostgreSQL itself calls by that name.
            "XX001" | "XX002" => true,
            // Recovery has met what cannot be: no checkpoint, a page that is not there. A directory for
            // WAL that cannot be used has no code of its own, and may only not be mounted.
            "XX000" => recovering && !OF_PLACES.iter().any(|words| self.text.contains(words)),
            "58P01" => recovering && self.names_a_file_of_the_data(),
            _ => false,
        }
    }

    /// Whether they tell of the machine, or of another server, and so neither of the data nor of the
    /// settings.
    pub fn blame_the_machine(&self) -> bool {
        match self.code.as_str() {
            // Class 53: no disk, no memory, no files.
            "" => OF_THE_MACHINE.iter().any(|words| self.text.contains(words)),
            "58030" | "F0001" | "55006" => true,
            code if code.starts_with("53") => true,
            _ => self.text.contains("Cannot allocate memory") && !self.text.contains("HINT:"),
        }
    }

    /// Files of the data are named from the data directory on; a directory of a tablespace, a
    /// library or a certificate somewhere else has its whole path.
    fn names_a_file_of_the_data(&self) -> bool {
        self.text.split("ile \"").skip(1).any(|rest| !rest.starts_with('/'))
    }

    /// Whether somebody gave up who takes the server with it.
    fn end_the_server(&self, level: &str) -> bool {
        if level == "PANIC" {
            return true;
        }
        if !self.process.is_empty() {
            return THE_SERVER.contains(&self.process.as_str()) && !self.code.starts_with("57P");
        }
        // Sessions: connections, logins, missing databases, too many, told to end.
        let of_clients = ["08", "28", "3D", "57P", "53300"];
        let absent = ["database \"", "role \""].iter().any(|what| self.text.starts_with(what));
        let by_a_session = of_clients.iter().any(|class| self.code.starts_with(class))
            || (absent && self.text.contains("does not exist"))
            || OF_CLIENTS.iter().any(|words| self.text.contains(words));
        !by_a_session
    }
}

/// The last words of a server in a part of its log; `None` where it has said none. The beginning of
/// `text` may lie within a line. `mark` is that of the member ([`mark`]).
pub fn last(path: &Path, text: &str, mark: &str) -> Option<Words> {
    match path.extension().and_then(|e| e.to_str()) {
        Some("csv") => in_csv(text),
        Some("json") => text.lines().rev().find_map(in_json),
        _ => in_text(text, mark),
    }
}

/// The level, with what is before and after it.
fn given_up(line: &str) -> Option<(&'static str, &str, &str)> {
    LEVELS.into_iter().find_map(|level| {
        let (before, after) = line.split_once(&format!("{level}: "))?;
        Some((level, before, after))
    })
}

fn in_text(text: &str, mark: &str) -> Option<Words> {
    let mut last = None;
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let Some((level, prefix, said)) = given_up(line) else { continue };
        let mut words = Words { text: said.trim().to_owned(), ..Words::default() };
        if let Some((_, marked)) = prefix.rsplit_once(mark)
            && let Some((process, code)) = marked.trim_end().rsplit_once('/')
        {
            (words.process, words.code, words.own) = (process.to_owned(), code.to_owned(), true);
        }
        let more = |l: &&str| l.starts_with('\t') || l.contains("DETAIL: ") || l.contains("HINT: ");
        while let Some(more) = lines.next_if(more) {
            let at = more.find("DETAIL: ").or_else(|| more.find("HINT: "));
            words.text.push_str(if at.is_some() { "; " } else { " " });
            words.text.push_str(more.get(at.unwrap_or(0)..).unwrap_or_default().trim());
        }
        if words.end_the_server(level) {
            last = Some(words);
        }
    }
    last
}

/// With detail and hint in the form of the text.
fn joined(message: &str, detail: &str, hint: &str) -> String {
    let mut text = message.to_owned();
    for (name, more) in [("DETAIL", detail), ("HINT", hint)] {
        if !more.is_empty() {
            text.push_str(&format!("; {name}:  {more}"));
        }
    }
    text.replace(['\n', '\t'], " ")
}

fn in_json(line: &str) -> Option<Words> {
    let entry: serde_json::Value = serde_json::from_str(line).ok()?;
    let field = |name: &str| entry.get(name).and_then(|v| v.as_str()).unwrap_or_default();
    let words = Words {
        text: joined(field("message"), field("detail"), field("hint")),
        code: field("state_code").to_owned(),
        process: field("backend_type").to_owned(),
        own: false,
    };
    let level = field("error_severity");
    (LEVELS.contains(&level) && words.end_the_server(level)).then_some(words)
}

/// Columns of the format, from 0 (manual, section 20.8.4).
const SEVERITY: usize = 11;
const STATE: usize = 12;
const MESSAGE: usize = 13;
const DETAIL: usize = 14;
const HINT: usize = 15;
const PROCESS: usize = 23;

fn in_csv(text: &str) -> Option<Words> {
    let mut last = None;
    let mut record = String::new();
    // A field can hold line breaks: a record begins where a line begins with a date.
    for line in text.lines().chain([""]) {
        let date = line.get(..5).is_some_and(|year| {
            year.ends_with('-') && year.bytes().take(4).all(|b| b.is_ascii_digit())
        });
        if date || line.is_empty() {
            last = in_record(&record).or(last);
            record.clear();
        } else {
            record.push(' ');
        }
        record.push_str(line);
    }
    last
}

fn in_record(record: &str) -> Option<Words> {
    let fields = fields(record);
    let field = |at: usize| fields.get(at).map(String::as_str).unwrap_or_default();
    let level = field(SEVERITY);
    if !LEVELS.contains(&level) {
        return None;
    }
    let words = Words {
        text: joined(field(MESSAGE), field(DETAIL), field(HINT)),
        code: field(STATE).to_owned(),
        process: field(PROCESS).to_owned(),
        own: false,
    };
    words.end_the_server(level).then_some(words)
}

/// Fields are separated by commas; within quotes, which are doubled to be meant, these are text.
fn fields(record: &str) -> Vec<String> {
    let (mut all, mut field, mut quoted) = (Vec::new(), String::new(), false);
    let mut chars = record.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if quoted && chars.peek() == Some(&'"') => field.extend(chars.next()),
            '"' => quoted = !quoted,
            ',' if !quoted => all.push(std::mem::take(&mut field)),
            c => field.push(c),
        }
    }
    all.push(field);
    all
}

#[cfg(test)]
mod tests;
