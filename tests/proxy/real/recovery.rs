//! A failover with requests in flight, for the tests of resending, commit outcomes and listeners.

mod listeners;
mod login_defaults;
mod outcomes;
mod resending;
mod tracking;

use quorate_pgwire::protocol::{backend, frontend};
use quorate_proxy::SessionCounters;
use quorate_servers::proxied_postgres::psql;
use tokio::net::TcpListener;

use super::*;
use crate::pool_fixture::primary_with_library;
use crate::sessions::{RawClient, until_backends};

/// A network path to a server. Once cut, it swallows requests and closes nothing, like a lost host.
struct Link {
    endpoint: ServerEndpoint,
    /// Once cut, the number of established connections on which a client's request has arrived.
    swallowed: watch::Sender<Option<usize>>,
    /// Whether new connections get a response.
    accepts: watch::Sender<bool>,
    /// Notified when a new connection has to wait for that.
    delayed: std::sync::Arc<tokio::sync::Notify>,
}

impl Link {
    async fn to(server: &Postgres) -> Link {
        let listener = TcpListener::bind(free_address()).await.expect("listen");
        let address = listener.local_addr().expect("read the address").to_string();
        let (swallowed, port) = (watch::Sender::new(None), server.port);
        let link = Link {
            endpoint: ServerEndpoint { address, ..server.endpoint() },
            swallowed: swallowed.clone(),
            accepts: watch::Sender::new(true),
            delayed: Default::default(),
        };
        let (mut accepts, delayed) = (link.accepts.subscribe(), link.delayed.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if !*accepts.borrow() {
                    delayed.notify_one();
                }
                let _ = accepts.wait_for(|accepts| *accepts).await;
                tokio::spawn(Link::forward(client, port, swallowed.clone()));
            }
        });
        link
    }

    async fn forward(
        mut client: TcpStream,
        port: u16,
        swallowed: watch::Sender<Option<usize>>,
    ) -> std::io::Result<()> {
        let (mut server, mut state) =
            (TcpStream::connect(("127.0.0.1", port)).await?, swallowed.subscribe());
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let is_established = state.borrow().is_none();
        let relay = async {
            let mut copy = std::pin::pin!(tokio::io::copy_bidirectional(&mut client, &mut server));
            std::future::poll_fn(|context| {
                // `cut` waits for this borrow, so a preempted poll forwards nothing after it.
                let count = swallowed.borrow();
                if count.is_none() { copy.as_mut().poll(context) } else { std::task::Poll::Pending }
            })
            .await
        };
        tokio::select! {
            biased;
            _ = state.wait_for(Option::is_some) => {}
            _ = relay => return Ok(()),
        }
        let mut request = Vec::with_capacity(1024);
        client.read_buf(&mut request).await?;
        // The proxy polls the LSN for `auto_port`, which must not stand in for a client's request.
        let is_poll = String::from_utf8_lossy(&request).contains("pg_current_wal_insert_lsn");
        if is_established && !is_poll && request.first().is_some_and(|t| *t != frontend::TERMINATE)
        {
            swallowed.send_modify(|count| *count = count.map(|count| count + 1));
        }
        client.read_to_end(&mut Vec::new()).await.map(drop)
    }

    fn cut(&self) {
        self.swallowed.send_replace(Some(0));
    }

    async fn until_swallowed(&self, count: usize) {
        until("the requests are in flight", async || *self.swallowed.borrow() >= Some(count)).await;
    }
}

struct Failover {
    old: Postgres,
    new: Postgres,
    /// The path to the old primary, and a direct session on it.
    link: Link,
    admin: Client,
    proxy: TestProxy,
    /// `rw_port`, `pool_port` and `auto_port`.
    ports: [SocketAddr; 3],
}

impl Failover {
    async fn start(resolve_commits: bool, schema: &str) -> Failover {
        Self::start_on(Postgres::primary(), resolve_commits, schema).await
    }

    /// Without `resolve_commits`, only the server library proves that a read has committed nothing.
    async fn with_library(schema: &str) -> Option<Failover> {
        Some(Self::start_on(primary_with_library()?, false, schema).await)
    }

    async fn start_on(old: Postgres, resolve_commits: bool, schema: &str) -> Failover {
        psql(old.port, "", &format!("CREATE TABLE t (k int); {schema}"))
            .expect("create the schema");
        let (new, link, auto) = (old.standby(), Link::to(&old).await, free_address());
        let (proxy, pool) = pool::start_pool(&old, |settings| {
            settings.pool_size = 100;
            settings.clusters[0].auto = Some(auto);
            settings.clusters[0].resolve_commits = resolve_commits;
        });
        proxy.set_routes(routes_with_primary(1, &link.endpoint));
        let admin = old.superuser().await;
        admin.batch_execute("SET synchronous_commit = local").await.expect("change the setting");
        Failover { ports: [proxy.rw, pool, auto], old, new, link, admin, proxy }
    }

    /// Promotes the standby as the agent does: publishes the bound, and commits a barrier.
    async fn promote(&self) -> Client {
        let admin = self.new.superuser().await;
        let bound =
            query_value(&admin, "SELECT pg_snapshot_xmax(pg_current_snapshot())::text").await;
        for sql in [
            "SET quorate.promotion = ''",
            &format!("ALTER SYSTEM SET quorate.promotion = '2:1:{bound}'"),
            "SELECT pg_reload_conf()",
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'",
            "SELECT pg_promote()",
            "SELECT pg_logical_emit_message(true, 'quorate', 'barrier'), pg_advisory_lock_shared(1903521650, 0)",
        ] {
            admin.batch_execute(sql).await.expect(sql);
        }
        admin
    }

    fn end_epoch(&self) {
        self.proxy.set_routes(ClusterRoutes {
            ended: true,
            ..routes_with_primary(1, &self.link.endpoint)
        });
    }

    fn activate(&self) {
        self.proxy.set_routes(routes_with_primary(2, &self.new.endpoint()));
    }

    /// Makes the proxy capture the state of all sessions, which must be idle.
    async fn capture(&self) {
        self.proxy.drain(routes_with_primary(1, &self.link.endpoint)).await;
        self.proxy.set_routes(routes_with_primary(1, &self.link.endpoint));
    }

    fn counters(&self) -> SessionCounters {
        self.proxy.inner.stats().cluster_stats()[0].counters
    }
}

impl RawClient {
    /// Sends messages that are separated by `|`. Each is its type, followed by the text of a Query,
    /// `name:text` for a Parse, `statement` or `portal:statement` for a Bind, or the portal for an Execute.
    /// A Describe is for the unnamed portal, or for the statement whose name follows an `S`.
    async fn start(&mut self, script: &str) {
        let encode = |part: &str| {
            let (tag, rest) = (part.as_bytes()[0], part[1..].trim());
            let body = match tag {
                frontend::QUERY => format!("{rest}\0"),
                frontend::PARSE => format!("{}\0\0\0", rest.replacen(':', "\0", 1)),
                frontend::BIND if rest.contains(':') => rest.replace(':', "\0") + "\0\0\0\0\0\0\0",
                frontend::BIND => format!("\0{rest}\0\0\0\0\0\0\0"),
                frontend::DESCRIBE if rest.starts_with('S') => format!("{rest}\0"),
                frontend::DESCRIBE | frontend::CLOSE => "P\0".to_owned(),
                frontend::EXECUTE => format!("{rest}\0\0\0\0\0"),
                _ => String::new(),
            };
            (tag, body)
        };
        let messages: Vec<_> = script.split('|').map(encode).collect();
        self.send(&Vec::from_iter(messages.iter().map(|(tag, body)| (*tag, body.as_bytes()))))
            .await;
    }

    async fn replies(&mut self) -> String {
        self.replies_until(backend::READY_FOR_QUERY).await
    }

    /// Returns the replies to all batches of a script.
    async fn replies_to(&mut self, script: &str) -> String {
        let mut replies = self.replies().await;
        for _ in 1..script.split('|').filter(|part| part.starts_with(['Q', 'S'])).count() {
            replies += &self.replies().await;
        }
        replies
    }

    async fn run(&mut self, script: &str) -> String {
        self.start(script).await;
        self.replies().await
    }

    async fn after(port: SocketAddr, setup: &str) -> RawClient {
        let mut client = RawClient::connect(port).await;
        let replies = client.run(setup).await;
        assert!(!replies.contains('['), "{setup}: {replies}");
        client
    }
}
