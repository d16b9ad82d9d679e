//! Syntax checks for the operator's `pg_hba.conf` and `pg_ident.conf` lines (PostgreSQL manual,
//! section 21.1).
//!
//! Used to validate the spec and to write the files. Only the form of a rule is checked here;
//! PostgreSQL checks the rest.

// From `core`, which has address types but no sockets.
use core::net::IpAddr;

/// A database name that marks the rules by which a member with other collations rejects its own
/// clients. Proxies skip these rules, because their clients go to other servers.
pub const COLLATION_MISMATCH_DATABASE: &str = "quorate_collation_mismatch";

/// Returns the problem and a hint if a `pg_hba.conf` line is malformed. PostgreSQL does not start
/// with a malformed line, so its syntax errors are rejected here.
pub fn check_hba_line(line: &str) -> Option<(&'static str, &'static str)> {
    if let Some(found) = check_single_line(line) {
        return Some(found);
    }
    let Some(fields) = split_fields(line) else {
        return Some(("has an unterminated quoted string", "add the closing quote"));
    };
    let field = |n: usize| fields.get(n).map(String::as_str);
    let Some(kind) = field(0) else { return Some(("is empty or a comment", "remove it")) };
    // The method follows the type, databases, users and address fields.
    let method_at = match kind {
        "local" => 3,
        "host" | "hostssl" | "hostnossl" | "hostgssenc" | "hostnogssenc" => {
            match field(3).map_or(Some(false), |a| address_has_mask(a, field(4))) {
                Some(mask) => 4 + usize::from(mask),
                None => {
                    return Some((
                        "has an invalid IP address or mask",
                        "use CIDR notation: ADDRESS/PREFIX",
                    ));
                }
            }
        }
        "include" | "include_if_exists" | "include_dir" => return Some(INCLUDE_PROBLEM),
        _ => {
            return Some((
                "does not begin with local, host, hostssl, hostnossl, hostgssenc or hostnogssenc",
                "use the pg_hba.conf format: TYPE DATABASE USER ADDRESS METHOD",
            ));
        }
    };
    if fields.iter().any(|f| f.split(',').any(|part| part.len() > 1 && part.starts_with('@'))) {
        return Some(INCLUDE_PROBLEM);
    }
    match field(method_at) {
        None => Some((
            "has too few fields",
            "use the pg_hba.conf format: TYPE DATABASE USER ADDRESS METHOD (no ADDRESS for \
             local)",
        )),
        Some(m) if !METHODS.contains(&m) => Some((
            "has an invalid authentication method",
            "check the number of fields and the spelling of the method, such as scram-sha-256",
        )),
        Some(_) => {
            let mut options = tokenize(line.as_bytes()).into_iter().skip(method_at + 1).flatten();
            options.any(|option| !option.text.contains(&b'=')).then_some((
                "has an invalid option after the authentication method",
                "write options as name=value",
            ))
        }
    }
}

/// Whether a rule has an option such as `radiusservers="a,b"`, which older versions reject.
pub fn has_list_option(line: &str) -> bool {
    let fields = split_fields(line).unwrap_or_default();
    let options = fields.iter().skip(4).filter(|field| field.contains('='));
    options.flat_map(|field| field.split(',')).any(|part| !part.is_empty() && !part.contains('='))
}

/// Returns the problem and a hint if a `pg_ident.conf` line is malformed (PostgreSQL manual,
/// section 21.2).
pub fn check_ident_line(line: &str) -> Option<(&'static str, &'static str)> {
    if let Some(found) = check_single_line(line) {
        return Some(found);
    }
    let fields = split_fields(line).filter(|f| f.len() == 3);
    let Some(fields) = fields else {
        return Some((
            "must have exactly three fields",
            "use the pg_ident.conf format: MAP SYSTEM-USER DATABASE-USER",
        ));
    };
    let first = fields.first().map_or("", String::as_str);
    let includes = first.starts_with("include") || fields.iter().any(|f| f.starts_with('@'));
    includes.then_some(INCLUDE_PROBLEM)
}

/// Returns the problem and a hint if a `pg_hba.conf` or `pg_ident.conf` entry is not exactly one
/// line.
fn check_single_line(line: &str) -> Option<(&'static str, &'static str)> {
    if line.contains(|c: char| c.is_control() && c != '\t') {
        return Some((
            "contains a line break or another control character",
            "use one list element per line",
        ));
    }
    let joins = line.ends_with('\\');
    joins.then_some(("ends with a line continuation backslash", "remove it"))
}

const INCLUDE_PROBLEM: (&str, &str) = (
    "includes another file, which might differ between members",
    "copy the contents of that file into the list",
);

/// Checks whether the address in a `pg_hba.conf` line is followed by a separate mask field. Returns
/// `None` for an invalid address.
fn address_has_mask(address: &str, next: Option<&str>) -> Option<bool> {
    if let Some((ip, bits)) = address.split_once('/') {
        let max_bits = if ip.parse::<IpAddr>().ok()?.is_ipv4() { 32 } else { 128 };
        let digits = !bits.is_empty() && bits.bytes().all(|b| b.is_ascii_digit());
        return (digits && bits.parse::<u32>().ok()? <= max_bits).then_some(false);
    }
    if let Ok(ip) = address.parse::<IpAddr>() {
        let mask = next?.parse::<IpAddr>().ok()?;
        return (ip.is_ipv4() == mask.is_ipv4()).then_some(true);
    }
    // A host name or a keyword such as `all`. A name that ends in a number is a mistyped address
    // (inet_aton(3)).
    let name = address.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_".contains(&b));
    let last = address.trim_end_matches('.').rsplit('.').next()?;
    let digits = last.strip_prefix("0x").unwrap_or(last);
    let number = digits.bytes().all(|b| b.is_ascii_digit())
        || (digits.len() < last.len() && digits.bytes().all(|b| b.is_ascii_hexdigit()));
    (name && !number).then_some(false)
}

/// Authentication methods (PostgreSQL manual, section 21.3).
const METHODS: &[&str] = &[
    "trust",
    "reject",
    "scram-sha-256",
    "md5",
    "password",
    "gss",
    "sspi",
    "ident",
    "peer",
    "ldap",
    "radius",
    "cert",
    "pam",
    "bsd",
    "oauth",
];

/// Prefix of the roles with which one control plane follows another.
pub const SITE_ROLE_PREFIX: &str = "quorate_site_";

/// One name or keyword of `pg_hba.conf` or `pg_ident.conf`.
#[derive(Debug, Default)]
pub struct Token {
    pub text: Vec<u8>,
    /// Whether it begins with a quote, in which case it is never a keyword.
    pub is_quoted: bool,
    /// Its place in the line, with the quotes.
    span: std::ops::Range<usize>,
}

/// Splits a line as PostgreSQL does into fields, each a comma-separated list of tokens.
pub fn tokenize(line: &[u8]) -> Vec<Vec<Token>> {
    let (mut fields, mut field) = (Vec::new(), Vec::new());
    let (mut token, mut in_quotes) = (None::<Token>, false);
    let mut bytes = line.iter().copied().enumerate().peekable();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'#' if !in_quotes => break,
            b',' if !in_quotes => field.extend(token.take()),
            b' ' | b'\t' | b'\r' if !in_quotes => {
                if let Some(token) = token.take() {
                    field.push(token);
                    fields.push(std::mem::take(&mut field));
                }
            }
            _ => {
                let token = token.get_or_insert_with(|| Token { span: at..at, ..Token::default() });
                if byte != b'"' || in_quotes && bytes.next_if(|(_, next)| *next == b'"').is_some() {
                    token.text.push(byte);
                } else {
                    token.is_quoted |= token.text.is_empty();
                    in_quotes = !in_quotes;
                }
                token.span.end = bytes.peek().map_or(line.len(), |(next, _)| *next);
            }
        }
    }
    field.extend(token);
    if !field.is_empty() {
        fields.push(field);
    }
    fields
}

/// Returns the fields of a line with their quotes, or `None` if a quote is not closed.
pub fn split_fields(line: &str) -> Option<Vec<String>> {
    let join = |field: Vec<Token>| {
        let text = field.into_iter().map(|token| &line[token.span]).collect::<Vec<_>>().join(",");
        text.matches('"').count().is_multiple_of(2).then_some(text)
    };
    tokenize(line.as_bytes()).into_iter().map(join).collect()
}

#[cfg(test)]
mod unit {
    use super::*;
    use crate::state::ClusterSpec;
    use crate::state::feature_level::FeatureLevel;

    #[test]
    fn an_option_can_be_a_quoted_list_once_all_nodes_accept_it() {
        for (line, level) in [
            (
                r#"host all all all radius radiusservers="a,b" radiussecrets=x"#,
                FeatureLevel::FOURTH,
            ),
            (r#"local all all ldap ldapbindpasswd="x,y""#, FeatureLevel::FOURTH),
            (r#"host a,b all all ldap ldapbasedn="dc=a, dc=b""#, FeatureLevel::FIRST),
        ] {
            assert_eq!(check_hba_line(line), None, "{line}");
            let spec = ClusterSpec { hba: vec![line.to_owned()], ..ClusterSpec::new(Vec::new()) };
            assert_eq!(spec.required_level(), level, "{line}");
        }
    }

    #[test]
    fn hba_line_syntax_is_checked() {
        for good in [
            "local all all peer",
            "host all all 10.0.0.0/8 scram-sha-256",
            "hostssl app \"some user\" ::/0 cert clientcert=verify-full",
            "host a, b all 10.0.0.1 255.255.255.255 md5 # why",
            "host all all samenet reject",
            "host all all .example.org gss",
            "host \"my db\" +group,x 10.0.0.0 255.0.0.0 md5",
            "host all ,,all ::1 ffff:: trust",
            "host all all all ldap ldapserver=a, ldapport=1",
        ] {
            assert_eq!(check_hba_line(good), None, "{good}");
        }
        for (bad, part) in [
            ("", "empty"),
            ("# x", "empty"),
            ("host all all 10.0.0.0/8", "too few"),
            ("host all all 10.0.0.1 scram-sha-256", "invalid IP address or mask"),
            ("local all all 10.0.0.0/8 md5", "invalid authentication method"),
            ("hosts all all 10.0.0.0/8 md5", "does not begin"),
            ("include other.conf", "includes"),
            ("local all all peer\nhost all all ::/0 trust", "line break"),
            ("local all all trust \\", "backslash"),
            ("host \"all all all trust", "unterminated"),
            ("host all all all trust extra", "invalid option"),
            ("host all all 10.0.0.0/33 trust", "address"),
            ("host all all 10.0.0.0/+8 trust", "address"),
            ("host all all 10.1 trust", "address"),
            ("host all all 0x7f trust", "address"),
            ("host all all ::1 255.0.0.0 trust", "address"),
            ("host all all 10.0.0.1/32,10.0.0.2/32 trust", "address"),
            ("host @databases all all trust", "includes"),
            ("host all a,@users all trust", "includes"),
        ] {
            let (problem, _) = check_hba_line(bad).unwrap();
            assert!(problem.contains(part), "{bad}: {problem}");
        }
    }
}
