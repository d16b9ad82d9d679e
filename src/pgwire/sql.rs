//! A lexer for SQL, following the PostgreSQL manual ("Lexical Structure").

use std::borrow::Cow;

/// PostgreSQL truncates identifiers to this many bytes (`NAMEDATALEN - 1`).
pub const NAME_MAX: usize = 63;

/// Returns the part of a prepared statement's or a portal's name that PostgreSQL compares.
pub fn truncate_name(name: &[u8]) -> &[u8] {
    &name[..name.len().min(NAME_MAX)]
}

/// The lexical class of a SQL token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// A keyword or an unquoted identifier.
    Word,
    /// An identifier in double quotes.
    QuotedName,
    /// A string constant in any notation.
    String,
    /// A single-byte SQL token that is not a word or a quoted text: a digit, punctuation or part of
    /// an operator.
    Symbol,
}

/// One SQL token, including any surrounding quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token<'a> {
    pub kind: TokenKind,
    pub text: &'a [u8],
    /// Byte offset in the statement text.
    pub start: usize,
}

impl<'a> Token<'a> {
    /// Whether this is the given keyword or symbol.
    pub fn is(&self, text: &str) -> bool {
        self.text.eq_ignore_ascii_case(text.as_bytes())
    }

    /// Whether this is one of the given keywords or symbols.
    pub fn is_any(&self, texts: &[&str]) -> bool {
        texts.iter().any(|text| self.is(text))
    }

    /// Returns the byte offset just past this token in the SQL text.
    pub fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// The identifier as the server stores it: unquoted or in lower case, and truncated.
    pub fn name(&self) -> Option<Cow<'a, [u8]>> {
        let name = match self.kind {
            TokenKind::Word if !self.text.iter().any(u8::is_ascii_uppercase) => {
                Cow::Borrowed(self.text)
            }
            TokenKind::Word => Cow::Owned(self.text.to_ascii_lowercase()),
            TokenKind::QuotedName => unescape_quotes(&self.text[1..self.text.len() - 1], b'"'),
            TokenKind::String | TokenKind::Symbol => return None,
        };
        if name.len() <= NAME_MAX {
            return Some(name);
        }
        let is_boundary = |end: &usize| name[*end] & 0xc0 != 0x80;
        Some(Cow::Owned(name[..(0..=NAME_MAX).rfind(is_boundary).unwrap_or_default()].to_vec()))
    }

    /// The content of a string constant. Backslash escapes are left as they are.
    pub fn string(&self) -> Option<Cow<'a, [u8]>> {
        match self.text {
            _ if self.kind != TokenKind::String => None,
            [b'\'', inner @ .., _] | [b'e' | b'E', _, inner @ .., _] => {
                Some(unescape_quotes(inner, b'\''))
            }
            text => {
                let tag = text[1..].iter().position(|b| *b == b'$')? + 2;
                Some(Cow::Borrowed(&text[tag..text.len() - tag]))
            }
        }
    }
}

/// Checks for an identifier with Unicode escapes, which [`Token::name`] does not decode.
pub fn has_escaped_name(tokens: &[Token<'_>]) -> bool {
    tokens
        .windows(3)
        .any(|at| at[0].is("u") && at[1].is("&") && at[2].kind == TokenKind::QuotedName)
}

fn unescape_quotes(text: &[u8], quote: u8) -> Cow<'_, [u8]> {
    if !text.contains(&quote) {
        return Cow::Borrowed(text);
    }
    let mut is_second = false;
    let keep = |b: &u8| {
        is_second = *b == quote && !is_second;
        *b != quote || is_second
    };
    Cow::Owned(text.iter().copied().filter(keep).collect())
}

/// Words that PostgreSQL replaces with a time when it parses a constant.
pub const TIME_WORDS: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

/// Other words that PostgreSQL accepts beside one of [`TIME_WORDS`], except for time zones.
const DATE_KEYWORDS: &str = "ad allballs am at bc d dow doy dst epoch h infinity isodow isoyear j \
    jd julian m mm on pm s t y mon monday tue tues tuesday wed weds wednesday thu thur thurs \
    thursday fri friday sat saturday sun sunday";

/// Whether a string constant may depend on the time at which PostgreSQL parses its statement. The
/// word can be part of a range, an array or a row, or have a time of day and a time zone.
pub fn is_relative_time(string: &[u8]) -> bool {
    string.split(|byte| b",\"(){}[]".contains(byte)).any(|field| {
        // Prose must not pin a session. A day can have one time zone, and `now` has none.
        match words(field).find(|word| is_one_of(word, TIME_WORDS)) {
            Some(word) if word.eq_ignore_ascii_case(b"now") => has_only_date_words(field),
            Some(_) => {
                let parts = field.split(u8::is_ascii_whitespace);
                let names = parts.filter(|part| part.first().is_some_and(u8::is_ascii_alphabetic));
                names.filter(|name| !has_only_date_words(name)).nth(1).is_none()
            }
            None => false,
        }
    })
}

fn has_only_date_words(text: &[u8]) -> bool {
    words(text).all(|word| is_one_of(word, TIME_WORDS) || is_one_of(word, DATE_KEYWORDS.split(' ')))
}

fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| !byte.is_ascii_alphabetic() && *byte != b'_').filter(|word| !word.is_empty())
}

fn is_one_of(word: &[u8], list: impl IntoIterator<Item = &'static str>) -> bool {
    list.into_iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
}

/// Splits a message body at its first zero byte.
pub fn split_cstring(bytes: &[u8]) -> (&[u8], &[u8]) {
    let end = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
    (&bytes[..end], bytes.get(end + 1..).unwrap_or_default())
}

/// The bytes that begin a character whose second byte can have the value of a backslash.
#[derive(Clone, Copy)]
enum LeadBytes {
    /// UTF-8 and all other server encodings.
    None,
    ShiftJis,
    /// BIG5, GBK, GB18030 and JOHAB.
    NonAscii,
}

impl LeadBytes {
    /// Returns the number of bytes at the start of `text` that must not be read separately.
    fn unit_len(self, text: &[u8]) -> usize {
        match (self, text) {
            (Self::None, _) | (Self::ShiftJis, [0xa1..=0xdf, ..]) => 1,
            (_, [0x80..=0xff, 0x40..=0xff, ..]) => 2,
            _ => 1,
        }
    }
}

/// An iterator over the tokens of a SQL text.
pub struct Lexer<'a> {
    text: &'a [u8],
    offset: usize,
    /// Whether backslashes escape in plain strings, as with `standard_conforming_strings = off`.
    escapes: bool,
    lead_bytes: LeadBytes,
    /// Whether the lexer is in an `E'...'` string, whose backslash escapes also apply to a
    /// continuation on the next line.
    in_escape_string: bool,
    /// Whether the text ends inside a quote or a comment.
    pub is_unterminated: bool,
}

impl<'a> Lexer<'a> {
    pub fn new(text: &'a [u8], escapes: bool) -> Self {
        Self {
            text,
            offset: 0,
            escapes,
            lead_bytes: LeadBytes::None,
            in_escape_string: false,
            is_unterminated: false,
        }
    }

    /// Scans the next SQL token. Returns `None` for an unterminated quote or comment, and
    /// `Some(None)` at the end of the text.
    fn scan(&mut self) -> Option<Option<Token<'a>>> {
        self.offset += whitespace_len(&self.text[self.offset..])?;
        let rest = &self.text[self.offset..];
        let is_escaped = matches!(rest, [b'e' | b'E', b'\'', ..]);
        let quoted_len = |text, escapes| quoted_len(text, escapes, self.lead_bytes);
        let (kind, length) = match rest {
            [] | [0, ..] => return Some(None),
            _ if is_escaped => (TokenKind::String, 1 + quoted_len(&rest[1..], true)?),
            [b'\'', ..] => {
                (TokenKind::String, quoted_len(rest, self.escapes || self.in_escape_string)?)
            }
            [b'"', ..] => (TokenKind::QuotedName, quoted_len(rest, false)?),
            [b'$', ..] => match dollar_quoted_len(rest)? {
                1 => (TokenKind::Symbol, 1),
                length => (TokenKind::String, length),
            },
            [b, ..] if begins_word(*b) => {
                let in_word = |b: &&u8| begins_word(**b) || b.is_ascii_digit() || **b == b'$';
                (TokenKind::Word, rest.iter().take_while(in_word).count())
            }
            _ => (TokenKind::Symbol, 1),
        };
        self.in_escape_string = is_escaped || (self.in_escape_string && rest[0] == b'\'');
        let token = Token { kind, text: &rest[..length], start: self.offset };
        self.offset += length;
        Some(Some(token))
    }
}

impl<'a> Iterator for Lexer<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        let token = self.scan();
        if token.is_none() {
            (self.is_unterminated, self.offset) = (true, self.text.len());
        }
        token.flatten()
    }
}

/// Returns a lexer for `text` with `standard_conforming_strings` on, and one for each other value
/// and each client encoding with which its strings could end elsewhere.
pub fn lexers(text: &[u8]) -> impl Iterator<Item = Lexer<'_>> {
    let count = match text.contains(&b'\\') {
        false => 1,
        true if depends_on_encoding(text) => usize::MAX,
        true => 2,
    };
    let both = move |lead_bytes| {
        [false, true]
            .into_iter()
            .map(move |escapes| Lexer { lead_bytes, ..Lexer::new(text, escapes) })
    };
    [LeadBytes::None, LeadBytes::ShiftJis, LeadBytes::NonAscii]
        .into_iter()
        .flat_map(both)
        .take(count)
}

/// Whether the first of the backslashes before some quote may be part of a character.
fn depends_on_encoding(text: &[u8]) -> bool {
    !text.is_ascii()
        && text.split(|b| *b == b'\'').any(|part| {
            part.ends_with(b"\\")
                && part.iter().rfind(|b| **b != b'\\').is_some_and(|b| !b.is_ascii())
        })
}

/// Tokenizes SQL `text` with all of its [`lexers`], and returns the token lists that leave no quote
/// or comment open.
pub fn valid_tokenizations(text: &[u8]) -> impl Iterator<Item = Vec<Token<'_>>> {
    lexers(text).filter_map(|mut lexer| {
        let tokens = lexer.by_ref().collect();
        (!lexer.is_unterminated).then_some(tokens)
    })
}

fn begins_word(b: u8) -> bool {
    b.is_ascii_alphabetic() || b == b'_' || b >= 0x80
}

/// Length of the white space and comments at the start of a text; `None` for an unterminated
/// comment.
pub fn whitespace_len(text: &[u8]) -> Option<usize> {
    let (mut at, mut depth) = (0, 0_usize);
    loop {
        (at, depth) = match &text[at..] {
            [b'/', b'*', ..] => (at + 2, depth + 1),
            [b'*', b'/', ..] if depth > 0 => (at + 2, depth - 1),
            [b, ..] if depth > 0 || b.is_ascii_whitespace() || *b == 0x0b => (at + 1, depth),
            line @ [b'-', b'-', ..] => {
                (at + line.iter().take_while(|b| !matches!(b, b'\n' | b'\r')).count(), 0)
            }
            _ => return (depth == 0).then_some(at),
        };
    }
}

/// Length of the quoted string or identifier at the start of a text.
fn quoted_len(text: &[u8], escapes: bool, lead_bytes: LeadBytes) -> Option<usize> {
    let (quote, mut at) = (*text.first()?, 1);
    loop {
        at += match *text.get(at)? {
            b'\\' if escapes => 1 + lead_bytes.unit_len(&text[at + 1..]),
            0x80..=0xff => lead_bytes.unit_len(&text[at..]),
            b if b != quote => 1,
            _ if text.get(at + 1) == Some(&quote) => 2,
            _ => return Some(at + 1),
        };
    }
}

/// Length of the dollar-quoted string at the start of a text; 1 if the dollar sign begins a
/// parameter.
fn dollar_quoted_len(text: &[u8]) -> Option<usize> {
    let in_tag = |(i, b): &(usize, &u8)| begins_word(**b) || (*i > 0 && b.is_ascii_digit());
    let length = text[1..].iter().enumerate().take_while(in_tag).count() + 2;
    let Some((tag, rest)) = text.split_at_checked(length).filter(|(tag, _)| tag.ends_with(b"$"))
    else {
        return Some(1);
    };
    rest.windows(length).position(|end| end == tag).map(|inner| inner + 2 * length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_strings_are_unquoted() {
        let text = b"Ab /* x */ \"A\"\"b\" 'it''s' $q$a$b$q$ E'c' $1";
        let tokens: Vec<_> = Lexer::new(text, false).collect();
        let names: Vec<_> = tokens.iter().filter_map(Token::name).collect();
        let strings: Vec<_> = tokens.iter().filter_map(Token::string).collect();
        assert_eq!(names, [&b"ab"[..], b"A\"b"]);
        assert_eq!(strings, [&b"it's"[..], b"a$b", b"c"]);
    }

    #[test]
    fn second_byte_of_a_character_escapes_nothing() {
        // Shift JIS, also after a single-byte kana or before an escaped quote, and BIG5.
        for content in [&b"\x95\\"[..], b"\xb1\x95\\", b"\x95\\\\'", b"\xb3\\"] {
            let text = [b"SELECT E'", content, b"' FROM claim -- it's"].concat();
            let mut all = valid_tokenizations(&text);
            assert!(all.any(|tokens| tokens.last().unwrap().is("claim")), "{content:?}");
        }
        assert_eq!(lexers(r"SELECT E'é\n'".as_bytes()).count(), 2);
    }

    #[test]
    fn backslash_allows_two_tokenizations() {
        assert_eq!(valid_tokenizations(b"SELECT 'a'").count(), 1);
        assert_eq!(valid_tokenizations(b"SELECT '\\'").count(), 1);
        assert_eq!(valid_tokenizations(b"SELECT '\\'; DELETE FROM t; --'").count(), 2);
        assert_eq!(valid_tokenizations(b"SELECT /* ").count(), 0);
    }
}
