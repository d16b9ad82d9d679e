//! `hactl clients`: clients connected through proxies, which are waiting, and which sessions cannot
//! migrate to another primary.

use quorate_pb::v1;

use crate::CommandContext;
use crate::failure::Failure;
use crate::render::output;
use crate::render::table::{CellText, Column, Screen, render};

/// Maximum number of client sessions listed in the confirmation prompt of a switchover.
const LISTED_SESSIONS_MAX: usize = 5;

/// Minimum time, in milliseconds, that a session's work must have been open to be shown.
const SHOWN_OPEN_MS_MIN: u64 = 1000;

const PROXY_COLUMNS: [Column; 8] = [
    Column::new("PROXY"),
    Column::new("RW").right(),
    Column::new("RO").right(),
    Column::new("POOL").right(),
    Column::new("AUTO").right(),
    Column::new("WAITING").right(),
    Column::new("POOLED SERVERS").right().optional(1),
    Column::new("UNMOVABLE").right(),
];

const SESSION_COLUMNS: [Column; 7] = [
    Column::new("USER"),
    Column::new("APPLICATION").optional(1),
    Column::new("CLIENT"),
    Column::new("PROXY"),
    Column::new("PORT").optional(2),
    Column::new("OPEN").right(),
    Column::new("TERMINATED BY A SWITCHOVER BECAUSE").prose(),
];

pub(crate) async fn run(mut context: CommandContext) -> Result<(), Failure> {
    let cluster = context.cluster().await?;
    let request = v1::ListClientsRequest { cluster };
    let call =
        |mut c: quorate_client::Connection, request| async move { c.list_clients(request).await };
    let response = context.client.ask(true, &request, call).await?;
    let clients = response.clients.unwrap_or_default();
    output::value(context.format, &clients, || render_clients(&clients, Screen::stdout()))
}

fn render_clients(clients: &v1::Clients, screen: Screen) -> String {
    let mut out = String::new();
    let clusters = || clients.proxies.iter().flat_map(|p| p.clusters.iter().map(move |c| (p, c)));
    if clients.proxies.is_empty() {
        out.push_str("no proxy is reporting clients\n");
    } else {
        let rows: Vec<_> = clusters().map(|(proxy, cluster)| proxy_row(proxy, cluster)).collect();
        out.push_str(&render(&PROXY_COLUMNS, &rows, screen));
    }
    let mut sessions: Vec<_> = clusters()
        .flat_map(|(proxy, cluster)| cluster.sessions.iter().map(move |s| (proxy, s)))
        .collect();
    // Short-lived work is not worth showing.
    sessions.retain(|(_, s)| !s.bound.is_empty() || s.open_ms >= SHOWN_OPEN_MS_MIN);
    sessions.sort_by_key(|(_, s)| (s.bound.is_empty(), std::cmp::Reverse(s.open_ms)));
    if !sessions.is_empty() {
        let rows: Vec<_> = sessions.iter().map(|(proxy, s)| session_row(proxy, s)).collect();
        out.push('\n');
        out.push_str(&render(&SESSION_COLUMNS, &rows, screen));
    }
    if let Some(oldest) = &clients.oldest {
        out.push_str(&format!("\n{}\n", oldest_transaction_text(oldest)));
    }
    out
}

fn proxy_row(proxy: &v1::Proxy, cluster: &v1::ProxyCluster) -> Vec<CellText> {
    let clients = |name: &str| {
        let port = cluster.ports.iter().find(|port| port.port == name);
        port.map_or(0, |port| port.clients).to_string().into()
    };
    let (busy, all) = (cluster.servers_busy, cluster.servers_busy + cluster.servers_free);
    vec![
        proxy.name.clone().into(),
        clients("rw"),
        clients("ro"),
        clients("pool"),
        clients("auto"),
        cluster.waiting.to_string().into(),
        format!("{busy} of {all} busy").into(),
        cluster.bound.to_string().into(),
    ]
}

fn session_row(proxy: &v1::Proxy, session: &v1::ProxySession) -> Vec<CellText> {
    let open = match session.open_ms {
        0 => "-".to_owned(),
        ms => output::age(ms),
    };
    vec![
        session.user.clone().into(),
        session.application.clone().into(),
        session.address.clone().into(),
        proxy.name.clone().into(),
        session.port.clone().into(),
        open.into(),
        session.bound.clone().into(),
    ]
}

fn oldest_transaction_text(oldest: &v1::OpenTransaction) -> String {
    let who = describe_client(&oldest.user, &oldest.application, &oldest.address);
    format!("oldest transaction: {who}, open for {}", output::age(oldest.open_ms))
}

fn describe_client(user: &str, application: &str, address: &str) -> String {
    let application = match application {
        "" => String::new(),
        name => format!(" ({name})"),
    };
    let at = if address.is_empty() { "" } else { " at " };
    format!("user {user}{application}{at}{address}")
}

/// Returns lines that describe the sessions a switchover would interrupt. Empty if there are none.
pub(crate) fn switchover_impact(clients: &v1::Clients) -> Vec<String> {
    let clusters = || clients.proxies.iter().flat_map(|proxy| &proxy.clusters);
    let count: u32 = clusters().map(|cluster| cluster.bound).sum();
    let mut lines = Vec::new();
    if count > 0 {
        let sessions = if count == 1 { "1 session" } else { &format!("{count} sessions") };
        lines
            .push(format!("{sessions} cannot be moved to the new primary and will be terminated:"));
        let bound =
            clusters().flat_map(|cluster| &cluster.sessions).filter(|s| !s.bound.is_empty());
        let mut listed = 0;
        for s in bound.take(LISTED_SESSIONS_MAX) {
            lines.push(format!(
                "  {}: {}",
                describe_client(&s.user, &s.application, &s.address),
                s.bound
            ));
            listed += 1;
        }
        if count > listed {
            lines.push(format!("  and {} more: see `hactl clients`", count - listed));
        }
    }
    lines.extend(clients.oldest.iter().map(oldest_transaction_text));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(user: &str, bound: &str, open_ms: u64) -> v1::ProxySession {
        let [port, user, address, bound] = ["rw", user, "10.0.0.7", bound].map(str::to_owned);
        v1::ProxySession { port, user, application: "shop".to_owned(), address, open_ms, bound }
    }

    fn clients(bound: u32) -> v1::Clients {
        let port = v1::ProxyPort { port: "rw".to_owned(), clients: 12 };
        let mut sessions = vec![session("busy", "", 90_000)];
        sessions.extend((0..bound.min(30)).map(|_| session("app", "it holds an advisory lock", 0)));
        let cluster = v1::ProxyCluster {
            cluster: "main".to_owned(),
            ports: vec![port],
            servers_busy: 2,
            servers_free: 3,
            bound,
            sessions,
            ..Default::default()
        };
        let proxy = v1::Proxy {
            name: "n1".to_owned(),
            process: 7,
            clusters: vec![cluster],
            ..Default::default()
        };
        let oldest = v1::OpenTransaction {
            user: "batch".to_owned(),
            open_ms: 300_000,
            ..Default::default()
        };
        v1::Clients { proxies: vec![proxy], oldest: Some(oldest) }
    }

    #[test]
    fn switchover_impact_lists_affected_sessions() {
        assert!(switchover_impact(&v1::Clients::default()).is_empty());
        let lines = switchover_impact(&clients(1));
        let [ends, who, oldest] = lines.as_slice() else { panic!("{lines:?}") };
        assert!(ends.starts_with("1 session cannot be moved"), "{ends}");
        assert_eq!(who, "  user app (shop) at 10.0.0.7: it holds an advisory lock");
        assert!(oldest.contains("transaction: user batch, open for 5"), "{oldest}");
        let many = switchover_impact(&clients(100));
        assert_eq!(many.len(), LISTED_SESSIONS_MAX + 3);
        assert!(many[LISTED_SESSIONS_MAX + 1].contains("and 95 more"), "{many:?}");
    }

    #[test]
    fn sessions_terminated_by_switchover_are_listed_first() {
        let rendered = render_clients(&clients(1), Screen::stdout());
        let at = |text: &str| rendered.find(text).unwrap_or_else(|| panic!("{text}: {rendered}"));
        assert!(
            at("2 of 5 busy") < at("advisory") && at("advisory") < at("busy  shop"),
            "{rendered}"
        );
        assert!(at("oldest transaction") > at("busy  shop"));
    }
}
