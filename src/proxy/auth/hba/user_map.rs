//! Evaluates `pg_ident.conf` (PostgreSQL manual, "User Name Maps").
//!
//! A line can only allow a login, so one that the proxy does not understand is left out.

use quorate_config::hba::Token;

use super::matching::{LoginAttempt, Uncertainty};
use super::pattern::Pattern;
use super::rules::{Dialect, NameEntry, parse_user, split_lines};

#[derive(Debug)]
pub(super) struct UserMaps(Vec<(Vec<u8>, Mapping)>);

#[derive(Debug)]
enum Mapping {
    Exact(Vec<u8>, NameEntry),
    Pattern(Box<Pattern>, NameEntry),
    /// `/^prefix(.*)suffix$ \1`. In other expressions PostgreSQL's dialect may capture other text.
    Capture {
        prefix: Vec<u8>,
        suffix: Vec<u8>,
    },
}

impl UserMaps {
    pub(super) fn parse(text: &[u8], dialect: Dialect) -> Self {
        let parse = |fields: &Vec<Vec<Token>>| {
            let [map, name, role] = &fields[..] else { return None };
            let ([map], [name], [role]) = (&map[..], &name[..], &role[..]) else { return None };
            if [map, name, role].iter().any(|t| !t.is_quoted && t.text.starts_with(b"@")) {
                return None;
            }
            Some((map.text.clone(), Mapping::parse(&name.text, role, dialect)?))
        };
        Self(split_lines(text).iter().filter_map(parse).collect())
    }

    /// Whether `map` lets the holder of a certificate for `name` log in.
    pub(super) async fn allows(
        &self,
        map: &[u8],
        name: &[u8],
        login: &LoginAttempt,
    ) -> Result<bool, Uncertainty> {
        let mut found = Ok(false);
        for (_, mapping) in self.0.iter().filter(|(own, _)| own == map) {
            let role = match mapping {
                Mapping::Exact(own, role) if own == name => role,
                Mapping::Pattern(pattern, role) if pattern.matches(name) == Some(true) => role,
                Mapping::Capture { prefix, suffix }
                    if [&prefix[..], &login.user, suffix].concat() == name =>
                {
                    return Ok(true);
                }
                _ => continue,
            };
            match login.is_listed(std::slice::from_ref(role), &login.user).await {
                Ok(true) => return Ok(true),
                result => found = found.and(result),
            }
        }
        found
    }
}

impl Mapping {
    fn parse(name: &[u8], role: &Token, dialect: Dialect) -> Option<Self> {
        // `all`, `+role` and expressions for roles all came with PostgreSQL 16.
        let entry = match dialect.has_patterns {
            true => parse_user(role, dialect),
            false => NameEntry::Exact(role.text.clone()),
        };
        let Some(expression) = name.strip_prefix(b"/") else {
            return Some(Self::Exact(name.to_vec(), entry));
        };
        if !role.text.contains(&b'\\') {
            return Some(Self::Pattern(Box::new(Pattern::compile(expression)?), entry));
        }
        let inner = str::from_utf8(expression).ok()?.strip_prefix('^')?.strip_suffix('$')?;
        let (prefix, suffix) = inner.split_once("(.*)").or_else(|| inner.split_once("(.+)"))?;
        let (prefix, suffix) = (literal(prefix)?, literal(suffix)?);
        (role.text == br"\1").then_some(Self::Capture { prefix, suffix })
    }
}

/// The text that an expression without operators matches.
fn literal(expression: &str) -> Option<Vec<u8>> {
    let (mut text, mut bytes) = (Vec::new(), expression.bytes());
    while let Some(byte) = bytes.next() {
        text.push(match byte {
            b'\\' => bytes.next().filter(u8::is_ascii_punctuation)?,
            // An unescaped dot then matches less than in PostgreSQL.
            _ if byte.is_ascii_alphanumeric() || b"@_-. :".contains(&byte) => byte,
            _ => return None,
        });
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::startup::{StartupPacket, encode_packet, parse};

    #[tokio::test]
    async fn a_map_allows_only_what_postgresql_allows() {
        for (line, has_patterns, name, user, expected) in [
            ("m web app", false, "web", "app", true),
            ("other web app", false, "web", "app", false),
            ("m all app", true, "web", "app", false),
            ("m web all", false, "web", "app", false),
            ("m web all", true, "web", "app", true),
            ("m web \"all\"", true, "web", "app", false),
            ("m @names app", true, "@names", "app", false),
            (r"m /^web\d+$ app", false, "web12", "app", true),
            (r"m /^(.*)@a\.org$ \1", false, "app@a.org", "app", true),
            (r"m /^(.*)@a\.org$ \1", false, "app@a.org", "boss", false),
            (r"m /^(.*)@a\.org$ ro_\1", false, "app@a.org", "app", false),
            (r"m /^(.*)x?$ \1", false, "appx?", "app", false),
        ] {
            let maps =
                UserMaps::parse(line.as_bytes(), Dialect { has_patterns, has_options: true });
            let Ok(StartupPacket::Startup(start)) = parse(&encode_packet(&[("user", user)])) else {
                panic!("invalid startup packet")
            };
            let login = LoginAttempt::new(&start, None);
            assert_eq!(
                maps.allows(b"m", name.as_bytes(), &login).await == Ok(true),
                expected,
                "{line}"
            );
        }
    }
}
