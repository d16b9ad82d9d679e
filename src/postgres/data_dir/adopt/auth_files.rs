//! Reads `pg_hba.conf` and `pg_ident.conf` into lines that refer to no other file (PostgreSQL
//! manual, sections 21.1 and 21.2).

use std::path::{Path, PathBuf};

use quorate_config::hba::split_fields;

use super::remote::RemoteFiles;
use super::{BYTES_MAX, DEPTH_MAX, Error, FILES_MAX, conf_files};
use crate::files;

/// A rule or mapping, with the file and line that it is from.
pub(super) struct AuthLine {
    pub text: String,
    pub location: String,
}

/// Resolves line continuations, include directives and `@file` lists.
#[derive(Default)]
pub(super) struct AuthFileReader {
    /// All files and directories that were read.
    pub sources: Vec<PathBuf>,
    bytes: usize,
    /// The server through which the files are read, if they are not on this host.
    remote: Option<RemoteFiles>,
}

impl AuthFileReader {
    pub fn remote(files: RemoteFiles) -> Self {
        Self { remote: Some(files), ..Self::default() }
    }

    /// Returns the content of a file, if it exists.
    pub fn content(&self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        match &self.remote {
            Some(remote) => remote.read(path),
            None => Ok(files::read_if_exists(path)?),
        }
    }

    pub fn read(&mut self, path: &Path, depth: usize) -> Result<Vec<AuthLine>, Error> {
        let bad = |why: &str| Error::Conf { path: path.to_owned(), why: why.to_owned() };
        let content = self.content(path)?.ok_or_else(|| bad("no such file"))?;
        self.sources.push(path.to_owned());
        self.bytes += content.len();
        if depth > DEPTH_MAX || self.sources.len() > FILES_MAX || self.bytes > BYTES_MAX {
            return Err(bad("files are included too deeply or too often"));
        }
        let mut found = Vec::new();
        let lines = joined_lines(&String::from_utf8_lossy(&content)).map_err(|number| {
            bad(&format!("line {number}: a comment ends with a backslash; remove the backslash"))
        })?;
        for (number, line) in lines {
            let texts = self.resolve(path, number, line.trim_matches([' ', '\t']), depth);
            found.extend(texts.map_err(|why| bad(&format!("line {number}: {why}")))?);
        }
        Ok(found)
    }

    /// Returns the lines that one line stands for.
    fn resolve(
        &mut self,
        path: &Path,
        number: usize,
        line: &str,
        depth: usize,
    ) -> Result<Vec<AuthLine>, LineError> {
        let fields = split_fields(line).ok_or(LineError::OpenQuote)?;
        // A comment may be in any encoding.
        if fields.iter().any(|field| field.contains(char::REPLACEMENT_CHARACTER)) {
            return Err(LineError::Encoding);
        }
        let target = |name: &str| files::parent(path).join(name.replace('"', ""));
        let included = match &fields[..] {
            [] => Vec::new(),
            [word, name] if word == "include" => vec![target(name)],
            [word, name] if word == "include_if_exists" => {
                let exists = self.content(&target(name))?.is_some();
                Vec::from_iter(exists.then(|| target(name)))
            }
            [word, name] if word == "include_dir" => {
                self.sources.push(target(name));
                match &self.remote {
                    Some(remote) => remote.conf_files(&target(name))?,
                    None => conf_files(&target(name))?,
                }
            }
            _ => {
                let mut expanded = Vec::new();
                for field in &fields {
                    let items = list_items(field).map(|item| match item.strip_prefix('@') {
                        None | Some("") => Ok(item.to_owned()),
                        Some(name) => self.read_list(&target(name), depth + 1),
                    });
                    let mut items = items.collect::<Result<Vec<_>, _>>()?;
                    items.retain(|item| !item.is_empty());
                    if items.is_empty() {
                        return Err(LineError::EmptyList);
                    }
                    expanded.push(items.join(","));
                }
                let text = if expanded == fields { line.to_owned() } else { expanded.join(" ") };
                let location = format!("{}: line {number}", path.display());
                return Ok(vec![AuthLine { text, location }]);
            }
        };
        let mut lines = Vec::new();
        for path in included {
            lines.extend(self.read(&path, depth + 1)?);
        }
        Ok(lines)
    }

    /// Returns the names in the file of an `@file` item, separated by commas.
    fn read_list(&mut self, path: &Path, depth: usize) -> Result<String, Error> {
        let lines = self.read(path, depth)?;
        let names = lines.iter().filter_map(|line| split_fields(&line.text)).flatten();
        Ok(names.collect::<Vec<_>>().join(","))
    }
}

/// These never show the line, because its options can contain a password.
#[derive(Debug, thiserror::Error)]
enum LineError {
    #[error("unterminated quoted string")]
    OpenQuote,
    #[error("not valid UTF-8")]
    Encoding,
    #[error("the file after @ contains no name")]
    EmptyList,
    #[error(transparent)]
    Included(#[from] Error),
}

/// Splits a field at the commas outside of quotes.
fn list_items(field: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    field.split(move |c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    })
}

/// Joins the lines that end with a backslash, and numbers each result by its first line.
///
/// PostgreSQL 13 does not continue lines, and later versions continue even a comment. A rule after
/// such a comment is rarely meant to be disabled, so it is refused: `Err` has the comment's line.
fn joined_lines(text: &str) -> Result<Vec<(usize, String)>, usize> {
    let mut joined: Vec<(usize, String)> = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim_end_matches('\r').replace('\r', " ");
        if let Some((number, last)) = joined.last_mut().filter(|(_, last)| last.ends_with('\\')) {
            last.pop();
            let is_comment = split_fields(last).is_some()
                && split_fields(last) == split_fields(&format!("{last} x"));
            if !is_comment || split_fields(&line).is_some_and(|fields| fields.is_empty()) {
                last.push_str(&line);
                continue;
            }
            return Err(*number);
        }
        joined.push((index + 1, line));
    }
    Ok(joined)
}
