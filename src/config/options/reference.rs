//! Renders the option tables as `docs/reference/options.md`.

use std::fmt::Write as _;

use super::{DefaultValue, OptionInfo, SECTIONS};

const INTRODUCTION: &str = r#"# Configuration options

<!-- Generated from src/config/options/. To update: QUORATE_UPDATE_DOCS=1 cargo test -p quorate-config -->

Each node reads one TOML file, usually `/etc/quorate/hanode.toml`. Run `hanode check` to validate it.

- A **duration** is a string with a unit (`ms`, `s`, `m` or `min`, `h`, `d`), such as `"4h"`, or a number in the unit
  in the option's name. It must be a whole number of that unit: nothing is rounded.
- A **size** is a string with a unit (`B`, `kB`, `MB`, `GB`, `TB`, or `KiB` to `TiB`), such as `"64MB"`, or a number of
  bytes. As in PostgreSQL, the multiplier is 1024.
- A relative **path** is resolved against the directory of the configuration file.
- A **list** is a TOML array of strings.
- Any value can come from an [environment variable](hanode.md#environment-variables): `"${env:NAME}"`.
- A **former name** still works as an alias. Setting an option under both names is an error.
"#;

/// Returns the option reference as Markdown.
pub fn reference_page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for section in SECTIONS {
        let quote = if section.path.is_empty() { "" } else { "`" };
        let _ = writeln!(page, "\n## {quote}{}{quote}\n\n{}\n", section.title, section.summary);
        page.push_str("| Option | Type | Default | Description |\n|---|---|---|---|\n");
        page.extend(section.options.iter().map(table_row));
    }
    page
}

fn table_row(option: &OptionInfo) -> String {
    let OptionInfo { name, description, .. } = option;
    let kind = format!("{:?}", option.kind).to_lowercase();
    let default = match option.default {
        DefaultValue::Required => "required".to_owned(),
        DefaultValue::Unset => "none".to_owned(),
        DefaultValue::Value(toml) => format!("`{toml}`"),
        DefaultValue::Derived(text) => text.to_owned(),
    };
    let former = option.former.map(|name| format!(" Former name: `{name}`.")).unwrap_or_default();
    format!("| `{name}` | {kind} | {default} | {description}{former} |\n")
}
