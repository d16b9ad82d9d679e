//! The tables of `hactl proxy`.

use quorate_pb::v1::{self, ProxyAction, ProxyOutcome};

use crate::render::output::{self, counted};
use crate::render::table::{CellText, Column, Screen, render};

const POOLS: [Column; 13] = [
    Column::new("PROXY"),
    Column::new("DATABASE"),
    Column::new("USER"),
    Column::new("MEMBER"),
    Column::new("CLIENTS").right(),
    Column::new("WAITING").right(),
    Column::new("MAX WAIT").right().optional(2),
    Column::new("ACTIVE").right(),
    Column::new("IDLE").right().optional(1),
    Column::new("PINNED").right(),
    Column::new("FREE").right().optional(1),
    Column::new("SIZE").right().optional(3),
    Column::new("TRANSACTIONS").right().optional(4),
];

const CLIENTS: [Column; 11] = [
    Column::new("ID"),
    Column::new("CLIENT"),
    Column::new("USER"),
    Column::new("DATABASE").optional(1),
    Column::new("APPLICATION").optional(5),
    Column::new("PROXY").optional(4),
    Column::new("PORT").optional(3),
    Column::new("STATE"),
    Column::new("MEMBER").optional(2),
    Column::new("PID").right(),
    Column::new("REASON").prose().optional(6),
];

const SERVERS: [Column; 10] = [
    Column::new("MEMBER"),
    Column::new("PID").right(),
    Column::new("USER").optional(1),
    Column::new("DATABASE").optional(2),
    Column::new("PROXY").optional(3),
    Column::new("STATE"),
    Column::new("AGE").right().optional(5),
    Column::new("CLIENT ID"),
    Column::new("CLIENT"),
    Column::new("REASON").prose().optional(4),
];

const PROCESSES: [Column; 6] = [
    Column::new("PROXY"),
    Column::new("PID").right(),
    Column::new("STATE"),
    Column::new("CLIENTS").right(),
    Column::new("SERVERS").right(),
    Column::new("VERSION").optional(1),
];

/// Checks whether another process reports that it has replaced this one.
pub(crate) fn is_predecessor(process: &v1::ProxyResult, all: &[v1::ProxyResult]) -> bool {
    let siblings = all.iter().filter(|other| other.proxy == process.proxy);
    siblings.flat_map(|other| &other.summary).any(|s| s.predecessors.contains(&process.process))
}

fn process_row(process: &v1::ProxyResult, all: &[v1::ProxyResult]) -> Vec<CellText> {
    let summary = process.summary.as_ref();
    let is_replaced = summary.is_some_and(|s| s.replaced) || is_predecessor(process, all);
    let cells = [
        Some(process.proxy.clone()),
        Some(process.process.to_string()),
        if is_replaced { Some("replaced") } else { summary.map(|_| "current") }.map(str::to_owned),
        summary.map(|s| s.ports.iter().map(|p| u64::from(p.clients)).sum::<u64>().to_string()),
        summary.map(|s| s.servers_busy.saturating_add(s.servers_free).to_string()),
        summary.map(|s| s.version.clone()).filter(|version| !version.is_empty()),
    ];
    cells.map(|cell| CellText::from(cell.unwrap_or_else(|| "-".to_owned()))).into()
}

/// Renders the results of a `hactl proxy` command: a table of the returned rows, and one summary
/// line per proxy that executed it.
pub(crate) fn render_results(
    command: &v1::ProxyCommand,
    results: &[v1::ProxyResult],
    screen: Screen,
) -> String {
    let (mut pools, mut clients, mut servers) = (Vec::new(), Vec::new(), Vec::new());
    let mut lines = String::new();
    for result in results.iter().filter(|result| result.outcome() == ProxyOutcome::Done) {
        let name_is_shared = results.iter().filter(|other| other.proxy == result.proxy).count() > 1;
        let proxy = match name_is_shared {
            true => format!("{}[{}]", result.proxy, result.process),
            false => result.proxy.clone(),
        };
        pools.extend(result.pools.iter().map(|pool| pool_row(&proxy, pool)));
        clients.extend(result.clients.iter().map(|client| client_row(&proxy, client)));
        servers.extend(result.servers.iter().map(|server| server_row(&proxy, server)));
        lines.extend(summary(command, result).map(|summary| format!("{proxy}: {summary}\n")));
    }
    let table = match command.action() {
        ProxyAction::ListPools => render(&POOLS, &pools, screen),
        ProxyAction::Summarize => {
            let rows: Vec<_> = results.iter().map(|result| process_row(result, results)).collect();
            render(&PROCESSES, &rows, screen)
        }
        action if action == ProxyAction::ListClients || !clients.is_empty() => {
            render(&CLIENTS, &clients, screen)
        }
        action if action == ProxyAction::ListServers || !servers.is_empty() => {
            render(&SERVERS, &servers, screen)
        }
        _ => return lines,
    };
    format!("{}\n\n{lines}", table.trim_end())
}

fn summary(command: &v1::ProxyCommand, result: &v1::ProxyResult) -> Option<String> {
    let (matched, paused) = (result.matched, &result.paused_databases);
    let completed = matched.saturating_sub(result.remaining);
    let database = &command.database;
    Some(match command.action() {
        ProxyAction::ListPools if !paused.is_empty() => format!("paused: {}", paused.join(", ")),
        ProxyAction::Reconnect => format!("closing {}", counted(matched, "connection")),
        ProxyAction::Kill => format!("terminated {}", counted(completed, "client")),
        ProxyAction::Retire => format!("disconnected {}", counted(completed, "client")),
        ProxyAction::StopPredecessors => format!("stopped {}", counted(completed, "predecessor")),
        ProxyAction::Pause if paused.contains(database) => {
            format!("paused {database:?}, closed {}", counted(completed, "connection"))
        }
        ProxyAction::Resume if matched > 0 => format!("resumed {database:?}"),
        ProxyAction::Resume => format!("{database:?} was not paused"),
        _ => return None,
    })
}

fn pool_row(proxy: &str, pool: &v1::ProxyPool) -> Vec<CellText> {
    let usage = pool.usage.clone().unwrap_or_default();
    let longest_wait = match usage.waiting {
        0 => "-".to_owned(),
        _ => output::age(usage.longest_wait_us / 1000),
    };
    let cells = [
        proxy.to_owned(),
        usage.database,
        usage.user,
        pool.member.clone(),
        usage.clients.to_string(),
        usage.waiting.to_string(),
        longest_wait,
        usage.servers_active.to_string(),
        usage.servers_idle.to_string(),
        usage.servers_pinned.to_string(),
        usage.servers_free.to_string(),
        pool.size.to_string(),
        usage.transactions_total.to_string(),
    ];
    cells.map(CellText::from).into()
}

fn client_row(proxy: &str, client: &v1::ProxyClient) -> Vec<CellText> {
    let mut state = client.state.clone();
    if client.state_ms >= 1000 {
        state = format!("{state} {}", output::age(client.state_ms));
    }
    if client.pinned {
        state.push_str(", pinned");
    }
    let (member, pid) = match client.backend_pid {
        0 => ("-", "-".to_owned()),
        pid => (client.member.as_str(), pid.to_string()),
    };
    let cells: [&str; 11] = [
        &client.id,
        &socket_address(client),
        &client.user,
        &client.database,
        &client.application,
        proxy,
        &client.port,
        &state,
        member,
        &pid,
        &client.reason,
    ];
    cells.map(CellText::from).into()
}

fn server_row(proxy: &str, server: &v1::ProxyServer) -> Vec<CellText> {
    let client = server.client.as_ref();
    let cells: [&str; 10] = [
        &server.member,
        &server.backend_pid.to_string(),
        &server.user,
        &server.database,
        proxy,
        &server.state,
        &output::age(server.age_ms),
        client.map_or("-", |client| &client.id),
        &client.map_or("-".to_owned(), socket_address),
        client.map_or("", |client| &client.reason),
    ];
    cells.map(CellText::from).into()
}

fn socket_address(client: &v1::ProxyClient) -> String {
    match (&client.address, client.client_port) {
        (address, 0) => address.clone(),
        (address, port) if address.contains(':') => format!("[{address}]:{port}"),
        (address, port) => format!("{address}:{port}"),
    }
}
