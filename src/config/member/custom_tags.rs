//! `[member.tags]`: the custom tags of a member.

use std::path::Path;

use quorate_host::fs;
use quorate_types::custom_tags::{CustomTags, TagValue};
use quorate_types::{ClusterName, MemberName};
use toml::{Table, Value};

use crate::ConfigProblem;
use crate::parse::section::Section;

/// Tags are part of the replicated state, so their number and size are limited.
const TAGS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 63;
const VALUE_BYTES_MAX: usize = 255;

/// Tags that are options of `[[member]]`. As custom tags they would look effective without being so.
pub(crate) const BUILT_IN_TAGS: [&str; 7] = [
    "clonefrom",
    "delay_ms",
    "failover_priority",
    "nofailover",
    "noloadbalance",
    "nosync",
    "replicatefrom",
];
/// Tags that have an effect in Patroni and no equivalent here.
const UNSUPPORTED_TAGS: [&str; 2] = ["nostream", "sync_priority"];

pub(crate) fn read(mut s: Section, problems: &mut Vec<ConfigProblem>) -> CustomTags {
    let mut tags = CustomTags::new();
    for (name, value) in s.take_remaining() {
        match check_name(&name).and_then(|()| tag_value(value)) {
            Ok(_) if tags.len() == TAGS_MAX => {
                let problem = format!("exceeds the limit of {TAGS_MAX} tags per member");
                s.refuse(&name, "", problem, "remove some tags");
                break;
            }
            Ok(value) => _ = tags.insert(name, value),
            Err((problem, hint)) => s.refuse(&name, "", problem, hint),
        }
    }
    s.finish(problems);
    tags
}

/// Checks whether `[member.tags]` accepts this tag.
pub fn is_custom_tag(name: &str, value: &Value) -> bool {
    check_name(name).is_ok() && tag_value(value.clone()).is_ok()
}

/// A problem and its hint.
type Refusal = (String, &'static str);

fn check_name(name: &str) -> Result<(), Refusal> {
    let is_in = |names: &[&str]| names.iter().any(|known| known.eq_ignore_ascii_case(name));
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    if is_in(&BUILT_IN_TAGS) {
        let hint = "set it in [[member]], above [member.tags]";
        Err(("is a built-in tag, which would have no effect here".to_owned(), hint))
    } else if is_in(&UNSUPPORTED_TAGS) {
        Err(("is a Patroni tag that Quorate does not support".to_owned(), "remove it"))
    } else if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
        let problem = format!(
            "is not a valid tag name: expected 1 to {NAME_BYTES_MAX} ASCII letters, digits, \
             underscores, hyphens and periods"
        );
        Err((problem, "rename the tag"))
    } else {
        Ok(())
    }
}

fn tag_value(value: Value) -> Result<TagValue, Refusal> {
    match value {
        Value::Boolean(flag) => Ok(TagValue::Flag(flag)),
        Value::Integer(number) => Ok(TagValue::Number(number)),
        Value::String(text) if text.contains(char::is_control) => {
            Err(("contains a control character".to_owned(), "write it on one line"))
        }
        Value::String(text) if !(1..=VALUE_BYTES_MAX).contains(&text.len()) => {
            Err((format!("must have 1 to {VALUE_BYTES_MAX} bytes"), "change or remove the tag"))
        }
        Value::String(text) => Ok(TagValue::Text(text)),
        _ => Err((
            "must be a string, an integer or a Boolean".to_owned(),
            "quote the value, and also a name that contains a period",
        )),
    }
}

/// Reads only one member's custom tags from a node's configuration file, so that other options,
/// which apply at the next start, do not affect a reload. `None` if the file no longer has the
/// member. May block on the disk.
///
/// # Errors
/// A message with the file and all problems.
pub fn reload_custom_tags(
    file: &Path,
    cluster: &ClusterName,
    member: &MemberName,
) -> Result<Option<CustomTags>, String> {
    let failed = |reason: &str| format!("{}: {reason}", file.display());
    let text = fs::read_own_to_string(file).map_err(|e| failed(&e.to_string()))?;
    let root = crate::parse::read_table(&text, file).map_err(|e| e.to_string())?;
    let members = root.get("member").and_then(Value::as_array).into_iter().flatten();
    let own = members.filter_map(Value::as_table).find(|table| {
        let text = |key: &str| table.get(key).and_then(Value::as_str);
        (text("cluster"), text("name")) == (Some(cluster.as_str()), Some(member.as_str()))
    });
    let Some(own) = own else { return Ok(None) };
    let mut own: Table = own.clone();
    own.retain(|key, _| key == "tags");
    let (mut section, mut problems) =
        (Section::new(format!("member[{cluster}/{member}]"), own), Vec::new());
    let tags = read(section.table("tags"), &mut problems);
    section.finish(&mut problems);
    if problems.is_empty() {
        return Ok(Some(tags));
    }
    Err(failed(&problems.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reload(tags: &str) -> Result<Option<CustomTags>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!(
            "[[member]]\ncluster = 'other'\nname = 'a'\ntags = 1\n\
             [[member]]\ncluster = 'main'\nname = 'a'\nunknown = 1\n[member.tags]\n{tags}"
        );
        std::fs::write(file.path(), text).unwrap();
        reload_custom_tags(file.path(), &"main".parse().unwrap(), &"a".parse().unwrap())
    }

    #[test]
    fn values_keep_their_type() {
        let tags = reload("dc = 'Zürich <1>'\nrack = 7\n'app.reports' = false").unwrap().unwrap();
        let json = serde_json::to_string(&tags).unwrap();
        assert_eq!(json, r#"{"app.reports":false,"dc":"Zürich <1>","rack":7}"#);
        assert_eq!(serde_json::from_str::<CustomTags>(&json).unwrap(), tags);
    }

    #[test]
    fn invalid_tags_are_rejected() {
        let many = |count: usize| (0..count).map(|i| format!("t{i} = 1\n")).collect::<String>();
        assert_eq!(reload(&many(TAGS_MAX)).unwrap().unwrap().len(), TAGS_MAX);
        for (tags, expected) in [
            ("nofailover = true", "member[main/a].tags.nofailover: is a built-in tag"),
            ("nostream = true", "does not support"),
            ("'a b' = 1", "is not a valid tag name"),
            ("'' = 1", "is not a valid tag name"),
            ("dc = \"a\\nb\"", "control character"),
            ("dc = ''", "1 to 255 bytes"),
            (&format!("dc = '{}'", "x".repeat(256)), "1 to 255 bytes"),
            ("dc = 1.5", "must be a string"),
            ("a.b = 1", "a name that contains a period"),
            (&many(TAGS_MAX + 1), "exceeds the limit of 32"),
        ] {
            let message = reload(tags).unwrap_err();
            assert!(message.contains(expected), "{tags}: {message}");
        }
    }
}
