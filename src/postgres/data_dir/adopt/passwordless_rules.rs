//! Finds the imported `pg_hba.conf` rules that would admit the roles that Quorate creates.
//!
//! Those roles are superusers, or can read the server's files. They also exist on a source and after
//! a rollback, where Quorate does not write the rules. The files do not show who is a superuser or a
//! member of a group, so any user that a rule names may be one.

use quorate_config::Network;
use quorate_domain::spec::hba::{COLLATION_MISMATCH_DATABASE, Token, split_fields, tokenize};
use quorate_domain::spec::hba_order::rule_parts;

use super::AdoptedConfig;
use super::parameters::is_loopback;
use crate::auth::login_fallback::{AGENT_ROLE, DEFAULT_DATABASE};
use crate::data_dir::standalone::is_member_rule;

/// The start of the name of every internal role.
const ROLE_PREFIX: &[u8] = b"quorate_";
/// The methods for which a client needs no credentials.
const PASSWORDLESS_METHODS: [&str; 3] = ["trust", "ident", "peer"];

impl AdoptedConfig {
    /// Refuses the rules that could admit an internal role on easier terms than a superuser.
    pub(super) fn check_passwordless_rules(&mut self) {
        let lines = self.hba.iter().filter(|line| !is_member_rule(line));
        let rules: Vec<_> = lines.filter_map(|line| Rule::parse(line)).collect();
        for (at, rule) in rules.iter().enumerate() {
            let (reason, culprit) = match rule.admitted_roles(&self.ident) {
                Wildcard::Absent => continue,
                Wildcard::Pattern => {
                    ("because a regular expression may match them".to_owned(), "the expression")
                }
                Wildcard::All => {
                    let found = rules[..at].iter().find(|it| it.may_restrict_superuser(rule));
                    let Some(Rule { text, .. }) = found else { continue };
                    let reason = format!("although the rule \"{text}\" may restrict a superuser");
                    (reason, "the user \"all\"")
                }
            };
            let place = if rule.map().is_some() { " in the rule or its user map" } else { "" };
            self.problems.push(format!(
                "the pg_hba.conf rule \"{}\" could admit the new superuser {AGENT_ROLE} and \
                 Quorate's other roles without a password, {reason}; replace {culprit}{place} with \
                 a list of users or a +group",
                rule.text
            ));
        }
    }
}

/// How a list of users can match an internal role without naming it. Those roles are in no group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wildcard {
    Absent,
    /// A regular expression, which need not match any existing superuser.
    Pattern,
    All,
}

impl Wildcard {
    fn of(user: &Token) -> Self {
        match user.text.strip_prefix(b"/") {
            Some(expression) if may_match_internal_role(expression) => Self::Pattern,
            None if is_keyword(user, "all") => Self::All,
            _ => Self::Absent,
        }
    }
}

/// A valid line of `pg_hba.conf`.
pub(crate) struct Rule {
    /// The line without its options, which can contain a password.
    text: String,
    /// All fields, with their quotes.
    fields: Vec<String>,
    method_at: usize,
    is_local: bool,
    databases: Vec<Token>,
    pub users: Vec<Token>,
    address: String,
    method: String,
    pub options: Vec<Vec<u8>>,
}

impl Rule {
    pub fn parse(line: &str) -> Option<Self> {
        let [kind, address, method] = rule_parts(line);
        let fields = split_fields(line)?;
        let method_at = fields.iter().rposition(|field| *field == method)?;
        let mut lists = tokenize(line.as_bytes());
        let options = lists.split_off(method_at + 1).into_iter().flatten();
        let mut names = lists.into_iter().skip(1);
        Some(Self {
            text: fields[..=method_at].join(" "),
            fields,
            method_at,
            is_local: kind == "local",
            databases: names.next()?,
            users: names.next()?,
            address,
            method,
            options: options.map(|option| option.text).collect(),
        })
    }

    /// Returns a line for the same connections, with other `users`, or another `method` and its options.
    /// An extra database marks it as generated.
    pub fn rewrite(&self, users: Option<&str>, method: Option<&str>) -> String {
        let databases = format!("{},{COLLATION_MISMATCH_DATABASE}", self.fields[1]);
        let mut fields: Vec<_> = self.fields.iter().map(String::as_str).collect();
        fields[1] = &databases;
        fields[2] = users.unwrap_or(fields[2]);
        if let Some(method) = method {
            fields.truncate(self.method_at);
            fields.push(method);
        }
        fields.join(" ") + "\n"
    }

    /// Checks whether some user map or OS user could make the rule admit an internal role that it does
    /// not name, without credentials.
    pub fn may_admit_internal_role(&self) -> bool {
        PASSWORDLESS_METHODS.contains(&self.method.as_str()) && self.wildcard() != Wildcard::Absent
    }

    fn wildcard(&self) -> Wildcard {
        self.users.iter().map(Wildcard::of).max().unwrap_or(Wildcard::Absent)
    }

    /// Returns the name of the rule's user map.
    fn map(&self) -> Option<&[u8]> {
        self.options.iter().find_map(|option| option.strip_prefix(b"map="))
    }

    /// Returns how the rule admits a client that has no credentials in an internal role's name.
    fn admitted_roles(&self, ident: &[String]) -> Wildcard {
        // Another host's ident server can report any name.
        let chooses_name = self.method == "ident" && !self.is_local && !is_loopback(&self.address);
        let by_method = match self.map() {
            Some(map) => mapped_roles(ident, map, chooses_name),
            None if chooses_name || self.method == "trust" => Wildcard::All,
            None => Wildcard::Absent,
        };
        self.wildcard().min(by_method)
    }

    /// Checks whether this rule may demand more of a superuser than `later` does, and not apply to the
    /// internal roles. Addresses that are not in CIDR notation are assumed to overlap.
    fn may_restrict_superuser(&self, later: &Self) -> bool {
        let is_open = self.method == "trust" && self.options.is_empty();
        let is_same = self.method == later.method && self.options == later.options;
        let is_selective = !self.users.iter().any(|user| is_keyword(user, "all"))
            || self.databases.iter().any(depends_on_user);
        let networks = self.network().zip(later.network());
        !is_open
            && !is_same
            && is_selective
            && self.is_local == later.is_local
            && self.databases.iter().any(|own| later.databases.iter().any(|it| may_cover(own, it)))
            && networks.is_none_or(|(a, b)| a.contains(b.address) || b.contains(a.address))
    }

    fn network(&self) -> Option<Network> {
        self.address.parse().ok().filter(|_| self.address.contains('/'))
    }
}

/// Returns how the user map `name` leads to an internal role.
fn mapped_roles(ident: &[String], name: &[u8], chooses_name: bool) -> Wildcard {
    let of_line = |line: &String| {
        let fields = tokenize(line.as_bytes());
        let (map, user) = (fields.first()?.first()?, fields.get(2)?.first()?);
        let is_chosen = chooses_name && user.text.windows(2).any(|pair| pair == br"\1");
        (map.text == name).then(|| if is_chosen { Wildcard::All } else { Wildcard::of(user) })
    };
    ident.iter().filter_map(of_line).max().unwrap_or(Wildcard::Absent)
}

/// Checks whether the database `earlier` may take `later` away from a superuser. One that still
/// reaches the default database is not kept out of `all`.
fn may_cover(earlier: &Token, later: &Token) -> bool {
    let is_pattern = |database: &Token| database.text.starts_with(b"/");
    let is_general = |database: &Token| is_keyword(database, "all") || depends_on_user(database);
    // Nothing but this keyword matches physical replication.
    let is_physical = [earlier, later].map(|database| is_keyword(database, "replication"));
    if is_physical.contains(&true) {
        return is_physical == [true, true];
    }
    let name = if is_general(later) { DEFAULT_DATABASE.as_bytes() } else { later.text.as_slice() };
    is_general(earlier) || is_pattern(earlier) || is_pattern(later) || earlier.text == name
}

fn depends_on_user(database: &Token) -> bool {
    ["sameuser", "samerole", "samegroup"].iter().any(|word| is_keyword(database, word))
}

pub(crate) fn is_keyword(token: &Token, word: &str) -> bool {
    !token.is_quoted && token.text == word.as_bytes()
}

/// Only an expression that is anchored to another literal prefix, such as `^app_`, is known not to
/// match.
fn may_match_internal_role(expression: &[u8]) -> bool {
    let Some(rest) = expression.strip_prefix(b"^") else { return true };
    let mut length = rest.iter().take_while(|c| c.is_ascii_alphanumeric() || **c == b'_').count();
    // A quantifier can make the last character optional. A comment, `(?#...)`, can precede one.
    if matches!(rest.get(length), Some(b'*' | b'?' | b'{' | b'(')) {
        length = length.saturating_sub(1);
    }
    rest.contains(&b'|') || rest[..length].iter().zip(ROLE_PREFIX).all(|(a, b)| a == b)
}
