//! Cancel requests that the server receives late, as when its postmaster is overloaded.

use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::*;
use crate::pool_fixture::{PoolFixture, value_or_sqlstate};

/// The code that takes the place of the protocol version in a CancelRequest.
const CANCEL_REQUEST_CODE: u32 = 80_877_102;
/// Longer than the proxy takes to connect for a cancel request.
const DELAY: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Awaited,
    Held,
    Released,
    Delivered,
}

/// A pool of one connection, behind a link that holds back a cancel request.
struct Fixture {
    pool: PoolFixture,
    request: watch::Sender<Request>,
}

impl Fixture {
    async fn start() -> Self {
        let pool = PoolFixture::start("SELECT", |settings| {
            settings.server_encryption = ServerEncryption::Disable;
            settings.wait_timeout = Duration::from_secs(60);
        })
        .await;
        let listener = TcpListener::bind(free_address()).await.expect("listen");
        let address = listener.local_addr().expect("read the address").to_string();
        let (request, port) = (watch::Sender::new(Request::Awaited), pool.primary.port);
        let shared = request.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, port, shared.clone()));
            }
        });
        let link = ServerEndpoint { address, ..pool.primary.endpoint() };
        pool.proxy.set_routes(routes_with_primary(2, &link));
        Self { pool, request }
    }

    async fn until_request(&self, state: Request) {
        until("the cancel request progresses", async || *self.request.borrow() == state).await;
    }

    /// Delivers the request once `client` runs its next statement, or after a delay if the proxy keeps
    /// that back. Returns the statement's result.
    async fn deliver_during_next(&self, client: &Client) -> String {
        self.pool.administer("SELECT pg_advisory_lock(2)").await;
        let deliver = async {
            let is_running = self.pool.until_backends(1, "query ~ 'lock.2' AND state = 'active'");
            _ = tokio::time::timeout(DELAY, is_running).await;
            self.request.send_replace(Request::Released);
            self.until_request(Request::Delivered).await;
            self.pool.administer("SELECT pg_advisory_unlock(2)").await;
        };
        let next = value_or_sqlstate(client, "SELECT 'done' FROM pg_advisory_xact_lock(2)");
        tokio::join!(next, deliver).0
    }

    /// Cancels a statement of `client`, which completes before the request arrives.
    async fn cancel_too_late(&self, port: SocketAddr, client: Client) -> JoinHandle<String> {
        self.pool.administer("SELECT pg_advisory_lock(1)").await;
        let token = client.cancel_token();
        let statement = tokio::spawn(async move {
            value_or_sqlstate(&client, "SELECT 'done' FROM pg_advisory_xact_lock(1)").await
        });
        self.pool.until_backends(1, "wait_event = 'advisory'").await;
        tokio::spawn(async move { send_cancel(port, &token).await });
        self.until_request(Request::Held).await;
        self.pool.administer("SELECT pg_advisory_unlock(1)").await;
        statement
    }
}

async fn forward(
    mut client: TcpStream,
    port: u16,
    request: watch::Sender<Request>,
) -> std::io::Result<()> {
    let (length, code) = (client.read_u32().await?, client.read_u32().await?);
    let is_held = code == CANCEL_REQUEST_CODE && *request.borrow() == Request::Awaited;
    if is_held {
        request.send_replace(Request::Held);
        _ = request.subscribe().wait_for(|state| *state == Request::Released).await;
    }
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    server.write_all(&[length.to_be_bytes(), code.to_be_bytes()].concat()).await?;
    let copied = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    if is_held {
        request.send_replace(Request::Delivered);
    }
    copied.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn late_cancel_does_not_hit_the_next_client_of_a_pooled_connection() {
    let fixture = Fixture::start().await;
    let (first, second) = (fixture.pool.client("").await, fixture.pool.client("").await);
    let statement = fixture.cancel_too_late(fixture.pool.port, first).await;
    assert_eq!(fixture.deliver_during_next(&second).await, "done");
    assert_eq!(statement.await.expect("join"), "done");
}

#[tokio::test(flavor = "multi_thread")]
async fn session_ends_if_its_cancel_is_never_confirmed() {
    let fixture = Fixture::start().await;
    let port = fixture.pool.proxy.rw;
    let statement = fixture.cancel_too_late(port, connect_app(port).await).await;
    assert_eq!(statement.await.expect("join"), "08007");
}

#[tokio::test(flavor = "multi_thread")]
async fn late_cancel_of_an_inspection_does_not_hit_a_client() {
    let fixture = Fixture::start().await;
    let client = fixture.pool.client("SELECT 1").await;
    client
        .batch_execute("BEGIN; SET work_mem = '5MB'; CREATE TEMP TABLE t ()")
        .await
        .expect("begin");
    // Only the inspection of the session reads this catalog from now on.
    let locker = fixture.pool.primary.superuser().await;
    locker.batch_execute("BEGIN; LOCK pg_proc").await.expect("lock");
    client.batch_execute("COMMIT").await.expect("commit");
    fixture.until_request(Request::Held).await;
    locker.batch_execute("COMMIT").await.expect("unlock");
    assert_eq!(fixture.deliver_during_next(&client).await, "done");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_that_expires_during_an_inspection_does_not_hit_the_next_statement() {
    let pool = PoolFixture::start("SELECT", |_| {}).await;
    let (client, locker) = (pool.client("SELECT 1").await, pool.primary.superuser().await);
    client
        .batch_execute("BEGIN; SET work_mem = '5MB'; CREATE TEMP TABLE t ()")
        .await
        .expect("begin");
    locker.batch_execute("BEGIN; LOCK pg_proc").await.expect("lock");
    client.batch_execute("COMMIT").await.expect("commit");
    until("the inspection waits", async || {
        query_value(&locker, "SELECT count(*)::text FROM pg_locks WHERE NOT granted").await != "0"
    })
    .await;
    send_cancel(pool.port, &client.cancel_token()).await;
    let unlock = async {
        // The statement must have reached the proxy.
        tokio::time::sleep(Duration::from_millis(200)).await;
        locker.batch_execute("COMMIT").await.expect("unlock");
    };
    assert_eq!(tokio::join!(value_or_sqlstate(&client, "SELECT 'done'"), unlock).0, "done");
}
