//! Updates the lists of nodes in `hanode.toml` and `hactl.toml`, and keeps all other text.

use std::fmt::Write as _;

use toml::{Table, Value};

use crate::KnownController;

/// Renders `[[controller]]` sections, each preceded by an empty line.
pub(super) fn controller_sections<'a>(all: impl Iterator<Item = &'a KnownController>) -> String {
    let mut out = String::new();
    for KnownController { id, name, address } in all {
        let (name, address) = (Value::from(name.as_str()), Value::from(address.as_str()));
        let _ = write!(out, "\n[[controller]]\nid = {id}\nname = {name}\naddress = {address}\n");
    }
    out
}

/// Replaces the `[[controller]]` sections of a node's file. Returns `None` if they are written in a
/// form that cannot be replaced without touching other options.
pub fn with_controllers(text: &str, controllers: &[KnownController]) -> Option<String> {
    let mut new = Some(controller_sections(controllers.iter()));
    let (mut out, mut is_inside) = (String::new(), false);
    for line in text.split_inclusive('\n') {
        let code: String = line.split('#').next()?.split_whitespace().collect();
        if code.starts_with('[') {
            is_inside = code == "[[controller]]";
        }
        if is_inside && let Some(sections) = new.take() {
            out.push_str(sections.trim_start());
        }
        let is_extra_blank = line.trim().is_empty() && out.ends_with("\n\n");
        if !is_inside || (code.is_empty() && !is_extra_blank) {
            out.push_str(line);
        }
    }
    (new.is_none() && differs_only_in("controller", text, &out)).then_some(out)
}

/// Sets `endpoints` in the text of a `hactl.toml`. Returns `None` if the text is not valid.
pub fn with_endpoints(text: &str, endpoints: &[String]) -> Option<String> {
    let list = Value::Array(endpoints.iter().map(|e| Value::from(e.as_str())).collect());
    let option = format!("endpoints = {list}\n");
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let out = match lines.iter().position(|line| line.trim_start().starts_with("endpoints")) {
        None => format!("{option}{text}"),
        Some(first) => {
            // The list may span several lines.
            let is_complete = |last: &usize| lines[first..=*last].concat().parse::<Table>().is_ok();
            let last = (first..lines.len()).find(is_complete)?;
            [lines[..first].concat(), option, lines[last + 1..].concat()].concat()
        }
    };
    differs_only_in("endpoints", text, &out).then_some(out)
}

/// Returns the `endpoints` in the text of a `hactl.toml`.
pub fn endpoints_in(text: &str) -> Vec<String> {
    let table: Table = text.parse().unwrap_or_default();
    let list = table.get("endpoints").and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn differs_only_in(key: &str, old: &str, new: &str) -> bool {
    let rest = |text: &str| {
        let mut table: Table = text.parse().ok()?;
        table.remove(key);
        Some(table)
    };
    rest(old).is_some_and(|old| Some(old) == rest(new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_are_replaced_and_comments_are_kept() {
        let section =
            |id: u64| format!("[[controller]]\nid = {id}\nname = \"n{id}\"\naddress = \"h:1\"\n");
        let file = |a: u64, b: u64| {
            format!(
                "[raft]\n\n# Voters.\n{}\n{}\n# Mine.\n[http]\nopen = true\n",
                section(a),
                section(b)
            )
        };
        let new =
            [2, 4].map(|id| KnownController { id, name: format!("n{id}"), address: "h:1".into() });
        assert_eq!(with_controllers(&file(1, 2), &new), Some(file(2, 4)));
        assert_eq!(with_controllers("controller = [{ id = 1 }]\n", &new), None);
        let quoted = format!("text = '''\n[[controller]]\n'''\n{}", section(1));
        assert_eq!(with_controllers(&quoted, &new), None);
    }

    #[test]
    fn endpoints_are_replaced_or_added() {
        let new = ["[::1]:1".to_owned()];
        let old = "# Nodes.\nendpoints = [\n  \"a:1\",\n]\ncluster = \"main\"\n";
        let text = with_endpoints(old, &new).unwrap();
        assert_eq!(text, "# Nodes.\nendpoints = [\"[::1]:1\"]\ncluster = \"main\"\n");
        assert_eq!(endpoints_in(&with_endpoints("", &new).unwrap()), new);
        assert_eq!(with_endpoints("endpoints = [", &new), None);
    }
}
