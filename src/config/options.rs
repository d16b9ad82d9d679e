//! The table of all configuration options.
//!
//! It is the source of the option reference and of the aliases for renamed options. The parser
//! keeps its own defaults and ranges; tests check that the two agree.

mod backup;
mod cluster;
mod initdb;
mod member;
mod node;
mod proxy;
mod reference;
#[cfg(test)]
mod tests;

pub use reference::reference_page;

/// All sections, in the order of the reference.
pub const SECTIONS: &[SectionInfo] = &[
    node::ROOT,
    node::NODE,
    node::TLS,
    node::HTTP,
    node::RAFT,
    node::CONTROLLER,
    node::TIMING,
    cluster::CLUSTER,
    initdb::INITDB,
    cluster::SIZING,
    cluster::ROLE,
    cluster::DATABASE,
    member::MEMBER,
    member::STREAM,
    member::HOOKS,
    proxy::PROXY,
    proxy::CLUSTER,
    proxy::POOL,
    proxy::STANDALONE,
    backup::BACKUP,
    backup::REPOSITORY,
    backup::STANDALONE,
];

/// The kind of configuration file that a section belongs to. The standalone files also take the
/// `[proxy]` or `[backup]` sections of a node's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Node,
    Proxy,
    Backup,
}

/// A section of a configuration file, with its options.
#[derive(Debug)]
pub struct SectionInfo {
    pub file: FileKind,
    /// Dotted TOML path; empty for the top level.
    pub path: &'static str,
    /// Heading in the reference.
    pub title: &'static str,
    /// Introduction in the reference, as Markdown.
    pub summary: &'static str,
    pub options: &'static [OptionInfo],
}

/// One configuration option.
#[derive(Debug, Clone, Copy)]
pub struct OptionInfo {
    pub name: &'static str,
    pub kind: Type,
    pub default: DefaultValue,
    /// Description in the reference, as Markdown.
    pub description: &'static str,
    /// The name in earlier releases, which stays valid as an alias.
    pub former: Option<&'static str>,
}

/// The type of an option's value. The reference shows the variant's name in lowercase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    Boolean,
    Integer,
    Duration,
    Size,
    String,
    Path,
    /// An array of strings.
    List,
    /// A table with free-form keys.
    Table,
    /// An array of tables, which has its own [`SectionInfo`].
    Sections,
}

/// The default of a configuration option, which applies if it is not set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultValue {
    Required,
    Unset,
    /// A fixed value, as TOML.
    Value(&'static str),
    /// A value that depends on other options or on the host, described in Markdown.
    Derived(&'static str),
}

const fn option(
    name: &'static str,
    kind: Type,
    default: DefaultValue,
    description: &'static str,
) -> OptionInfo {
    OptionInfo { name, kind, default, description, former: None }
}

impl OptionInfo {
    const fn formerly(self, former: &'static str) -> Self {
        Self { former: Some(former), ..self }
    }
}

/// Whether `name` is an option of `[cluster.initdb]`.
pub fn is_initdb_option(name: &str) -> bool {
    initdb::INITDB.options.iter().any(|option| option.name == name)
}

/// Returns the former name of a renamed option. The section is not needed, because the name of a
/// renamed option is unique across all sections.
pub(crate) fn former_name(name: &str) -> Option<&'static str> {
    let mut all = SECTIONS.iter().flat_map(|section| section.options);
    all.find(|option| option.name == name)?.former
}

/// Returns the name and the former name of each renamed option of the cluster configuration.
pub(crate) fn renamed_cluster_options() -> impl Iterator<Item = (&'static str, &'static str)> {
    cluster::CLUSTER.options.iter().filter_map(|option| Some((option.name, option.former?)))
}

/// The options that a section sets under their former names, so that errors can name an option as
/// the operator wrote it.
#[derive(Debug, Clone, Default)]
pub struct Spelling {
    /// Pairs of name and former name.
    aliases: Vec<(&'static str, &'static str)>,
}

impl Spelling {
    pub(crate) fn record(&mut self, name: &'static str, former: &'static str) {
        self.aliases.push((name, former));
    }

    /// Returns the name under which the operator wrote the option `name`: its former name if that
    /// was used.
    pub(crate) fn of<'a>(&self, name: &'a str) -> &'a str {
        self.aliases.iter().find(|(new, _)| *new == name).map_or(name, |(_, former)| *former)
    }

    /// Replaces the option names that `message` quotes in backticks with the former names, where
    /// the operator wrote those.
    pub(crate) fn apply(&self, message: String) -> String {
        self.aliases.iter().fold(message, |message, (name, former)| {
            message.replace(&format!("`{name}`"), &format!("`{former}`"))
        })
    }
}

/// Always equal, so that it makes no difference to a comparison of configurations whether they use
/// current or former option names.
impl PartialEq for Spelling {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Spelling {}
