//! `hactl old-data`: lists the data directories that were kept when a member's data was replaced.

use quorate_pb::v1;

use crate::CommandContext;
use crate::failure::Failure;
use crate::inspect::awaited::reported_members;
use crate::render::output::{self, bytes};
use crate::render::table::{CellText, Column, Screen, render};

const COLUMNS: [Column; 6] = [
    Column::new("MEMBER"),
    Column::new("NODE").optional(2),
    Column::new("SINCE").optional(1),
    Column::new("SIZE").right(),
    Column::new("REASON").shrinkable(),
    Column::new("PATH").shrinkable(),
];

pub(crate) async fn run(mut context: CommandContext) -> Result<(), Failure> {
    let cluster = context.cluster().await?;
    let members = reported_members(&mut context, &cluster).await?;
    let rows = rows(&members);
    let kept: Vec<serde_json::Value> = members
        .iter()
        .flat_map(|m| m.aside.iter().map(move |a| (m, a)))
        .map(|(m, a)| serde_json::json!({ "member": m.name, "node": m.node, "aside": a }))
        .collect();
    output::value(context.format, &kept, || {
        if rows.is_empty() {
            return "no old data directories\n".to_owned();
        }
        render(&COLUMNS, &rows, Screen::stdout())
    })
}

fn rows(members: &[v1::Member]) -> Vec<Vec<CellText>> {
    let row = |m: &v1::Member, a: &v1::Aside| -> Vec<CellText> {
        let since = match a.at_unix_ms {
            0 => "-".to_owned(),
            ms => output::time(ms),
        };
        vec![
            m.name.clone().into(),
            m.node.clone().into(),
            since.into(),
            // Measuring the size can take minutes.
            match a.bytes {
                0 => "calculating".to_owned(),
                counted => bytes(counted),
            }
            .into(),
            a.reason.clone().into(),
            a.path.clone().into(),
        ]
    };
    members.iter().flat_map(|m| m.aside.iter().map(move |a| row(m, a))).collect()
}
