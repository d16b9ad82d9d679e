//! Tests of the simulated network: what production code and the simulated PostgreSQL may and may
//! not rely on.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use quorate_world::exec::{self, MachineId, ScopeId, SimRuntime, World};
use quorate_world::net::{
    self, ConnectError, Connection, Handler, LinkQuality, RequestError, StreamEnd,
};

const SECOND: u64 = 1_000_000_000;
const PORT: net::Port = 5;

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Two machines with one process each.
struct MachinePair {
    world: World,
    a: MachineId,
    b: MachineId,
    client: ScopeId,
    server: ScopeId,
}

fn machine_pair(seed: u64) -> MachinePair {
    let world = World::new(seed);
    let (a, b) = (world.machine("a", 0), world.machine("b", 0));
    let (client, server) = (world.scope(a, "client"), world.scope(b, "server"));
    MachinePair { world, a, b, client, server }
}

impl MachinePair {
    /// Makes a call from the client. Returns its result and its duration in microseconds.
    fn call(&self, deadline: Duration) -> (Result<Vec<u8>, RequestError>, u64) {
        let b = self.b;
        let task = self.world.spawn(self.client, async move {
            let before = exec::now();
            let outcome = net::call(b, PORT, b"ping".to_vec(), deadline).await;
            (outcome, (exec::now() - before) / 1000)
        });
        self.world.block_on(task).unwrap()
    }

    /// Opens a connection from the client to the server, and returns both ends.
    fn connected(&self) -> (Connection, Connection) {
        let mut incoming = net::listen(self.server, PORT);
        let b = self.b;
        let dial = async move { net::connect(b, PORT, ms(1000)).await };
        let ours = self.world.spawn(self.client, dial);
        let theirs = self.world.block_on(async { incoming.recv().await.unwrap().connection });
        (self.world.block_on(ours).unwrap().unwrap(), theirs)
    }

    fn run_for(&self, time: Duration) {
        let until = exec::now() + time.as_nanos() as u64;
        assert!(self.world.run_until(until, &mut || true));
    }
}

/// Returns a handler that echoes the request after a delay, and counts started and finished
/// requests.
fn echo(after: Duration, started: &Arc<AtomicU32>, finished: &Arc<AtomicU32>) -> Handler {
    let (started, finished) = (started.clone(), finished.clone());
    Arc::new(move |_, request| {
        let (started, finished) = (started.clone(), finished.clone());
        Box::pin(async move {
            started.fetch_add(1, Ordering::Relaxed);
            SimRuntime::sleep(after).await;
            finished.fetch_add(1, Ordering::Relaxed);
            Some(request)
        })
    })
}

fn new_counter() -> Arc<AtomicU32> {
    Arc::default()
}

fn load_count(counter: &AtomicU32) -> u32 {
    counter.load(Ordering::Relaxed)
}

#[test]
fn call_is_handled_in_serving_scope() {
    let t = machine_pair(1);
    let scopes = Rc::new(RefCell::new(Vec::new()));
    let (sender, receiver) = std::sync::mpsc::channel();
    net::serve(
        t.server,
        PORT,
        Arc::new(move |from, request| {
            sender.send((from, exec::current_scope())).unwrap();
            Box::pin(async move { Some([request, b"!".to_vec()].concat()) })
        }),
    );
    let (outcome, micros) = t.call(ms(100));
    assert_eq!(outcome, Ok(b"ping!".to_vec()));
    assert!((200..20_000).contains(&micros), "{micros}");
    scopes.borrow_mut().extend(receiver.try_iter());
    assert_eq!(*scopes.borrow(), [(t.a, t.server)]);
}

#[test]
fn call_is_refused_without_listener_and_times_out_without_reply() {
    let t = machine_pair(2);
    let (refused, micros) = t.call(ms(100));
    assert_eq!(refused, Err(RequestError::Refused));
    assert!(micros < 20_000);

    let (started, finished) = (new_counter(), new_counter());
    net::serve(t.server, PORT, echo(ms(0), &started, &finished));
    net::cut(t.a, t.b, true);
    assert_eq!(t.call(ms(100)), (Err(RequestError::TimedOut), 100_000));
    assert_eq!(load_count(&started), 0);
    net::cut(t.a, t.b, false);
    // With only the return path cut, the request is executed but no reply arrives.
    net::cut(t.b, t.a, true);
    assert_eq!(t.call(ms(100)), (Err(RequestError::TimedOut), 100_000));
    assert_eq!(load_count(&finished), 1);
    net::cut(t.b, t.a, false);
    net::set_off(t.b, true);
    assert_eq!(t.call(ms(100)), (Err(RequestError::TimedOut), 100_000));
    net::set_off(t.b, false);
    // A paused server: the kernel accepts the request, no reply comes, and it is executed after the
    // resume.
    exec::pause(t.server);
    // A cut hides the caller's cancellation from the server.
    let (a, b) = (t.a, t.b);
    exec::at(exec::now() + SECOND / 20, move || net::cut(a, b, true));
    assert_eq!(t.call(ms(100)), (Err(RequestError::TimedOut), 100_000));
    net::cut(a, b, false);
    assert_eq!(load_count(&finished), 1);
    exec::resume(t.server);
    t.run_for(ms(10));
    assert_eq!(load_count(&finished), 2);
    exec::kill(t.server);
    assert_eq!(t.call(ms(100)).0, Err(RequestError::Refused));
    assert_eq!(load_count(&started), 2);
}

#[test]
fn process_exit_resets_calls_but_machine_crash_does_not() {
    for crash in [false, true] {
        let t = machine_pair(3);
        let (started, finished) = (new_counter(), new_counter());
        net::serve(t.server, PORT, echo(ms(1000), &started, &finished));
        let (server, b) = (t.server, t.b);
        exec::at(SECOND / 10, move || if crash { exec::crash(b) } else { exec::kill(server) });
        let (outcome, micros) = t.call(ms(500));
        if crash {
            assert_eq!((outcome, micros), (Err(RequestError::TimedOut), 500_000));
        } else {
            assert_eq!(outcome, Err(RequestError::Refused));
            assert!((100_000..120_000).contains(&micros), "{micros}");
        }
        t.run_for(ms(2000));
        assert_eq!((load_count(&started), load_count(&finished)), (1, 0));
    }
}

#[test]
fn handler_is_dropped_with_its_process() {
    let t = machine_pair(4);
    let held = new_counter();
    net::serve(t.server, PORT, echo(ms(1), &held, &new_counter()));
    assert_eq!(Arc::strong_count(&held), 2);
    exec::kill(t.server);
    assert_eq!(Arc::strong_count(&held), 1);
    // A restarted server uses the same port, unaffected by the exit of its predecessor.
    let next = t.world.scope(t.b, "server");
    net::serve(next, PORT, echo(ms(1), &held, &new_counter()));
    assert!(t.call(ms(100)).0.is_ok());
}

#[test]
fn caller_timeout_cancels_handlers() {
    let t = machine_pair(5);
    let (started, finished) = (new_counter(), new_counter());
    net::serve(t.server, PORT, echo(ms(300), &started, &finished));
    assert_eq!(t.call(ms(100)).0, Err(RequestError::TimedOut));
    t.run_for(ms(1000));
    assert_eq!((load_count(&started), load_count(&finished)), (1, 0));
    // A cut hides the cancellation from the handlers.
    let (a, b) = (t.a, t.b);
    exec::at(exec::now() + SECOND / 20, move || net::cut(a, b, true));
    assert_eq!(t.call(ms(100)).0, Err(RequestError::TimedOut));
    t.run_for(ms(1000));
    assert_eq!((load_count(&started), load_count(&finished)), (2, 1));
}

#[test]
fn loss_duplication_and_delay_match_configured_rates() {
    let t = machine_pair(6);
    let quality = LinkQuality {
        loss_ppm: 200_000,
        duplicate_ppm: 100_000,
        late_ppm: 100_000,
        late_us: 1_000_000,
        ..LinkQuality::default()
    };
    net::set_lane_quality(t.a, t.b, 0, Some(quality));
    let (delays, order) = (Rc::new(RefCell::new(Vec::new())), Rc::new(RefCell::new(Vec::new())));
    for n in 0..10_000_u32 {
        let (delays, order, sent) = (delays.clone(), order.clone(), exec::now());
        net::send(t.a, t.b, PORT, n.to_le_bytes().to_vec(), move |bytes| {
            delays.borrow_mut().push(exec::now() - sent);
            order.borrow_mut().push(u32::from_le_bytes(bytes.try_into().unwrap()));
        });
        t.run_for(Duration::from_micros(100));
    }
    t.run_for(ms(2000));
    let order = order.borrow();
    let mut distinct = order.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert!((7_800..8_200).contains(&distinct.len()), "{} of 10000 arrived", distinct.len());
    // A duplicate may be lost as well.
    let twice = order.len() - distinct.len();
    assert!((520..760).contains(&twice), "{twice} arrived twice");
    assert!(order.windows(2).any(|pair| pair[0] > pair[1]), "no message was reordered");
    let late = delays.borrow().iter().filter(|delay| **delay > 500_000).count();
    assert!((600..1_100).contains(&late), "{late} messages were delayed");
    assert!(delays.borrow().iter().all(|d| (100_000..=1_000_400_000).contains(d)));
    assert_eq!(net::counts().0, 10_000);
}

#[test]
fn duplicate_request_runs_twice_and_is_answered_once() {
    let t = machine_pair(7);
    net::set_baseline(LinkQuality { duplicate_ppm: 1_000_000, ..LinkQuality::default() });
    let (started, finished) = (new_counter(), new_counter());
    net::serve(t.server, PORT, echo(ms(1), &started, &finished));
    assert!(t.call(ms(100)).0.is_ok());
    t.run_for(ms(100));
    assert_eq!((load_count(&started), load_count(&finished)), (2, 2));
}

#[test]
fn lanes_are_cut_independently_and_cuts_are_counted() {
    let t = machine_pair(8);
    net::set_lane(PORT, 3);
    net::serve(t.server, PORT, echo(ms(0), &new_counter(), &new_counter()));
    net::serve(t.server, PORT + 1, echo(ms(0), &new_counter(), &new_counter()));
    net::cut_lane(t.a, t.b, 3, true);
    net::cut_lane(t.a, t.b, 3, true);
    net::cut_lane(t.a, t.b, 3, false);
    assert!(!net::is_cut(t.a, t.b));
    assert_eq!(t.call(ms(50)).0, Err(RequestError::TimedOut));
    let b = t.b;
    let other =
        t.world.spawn(t.client, async move { net::call(b, PORT + 1, vec![], ms(50)).await });
    assert_eq!(t.world.block_on(other).unwrap(), Ok(vec![]));
    net::cut_lane(t.a, t.b, 3, false);
    assert!(t.call(ms(50)).0.is_ok());
}

/// Random draws on one link do not affect those on another.
#[test]
fn links_have_independent_random_streams() {
    let arrivals = |other: bool| {
        let t = machine_pair(9);
        let c = t.world.machine("c", 0);
        let times = Rc::new(RefCell::new(Vec::new()));
        for _ in 0..50 {
            let times = times.clone();
            net::send(t.a, t.b, PORT, vec![], move |_| times.borrow_mut().push(exec::now()));
            if other {
                net::send(t.a, c, PORT, vec![], |_| {});
                net::send(t.b, t.a, PORT, vec![], |_| {});
            }
        }
        t.run_for(ms(100));
        times.take()
    };
    assert_eq!(arrivals(false), arrivals(true));
}

#[test]
fn stream_is_ordered_and_lossless() {
    let t = machine_pair(10);
    net::set_baseline(LinkQuality {
        loss_ppm: 200_000,
        jitter_us: 5_000,
        ..LinkQuality::default()
    });
    let mut incoming = net::listen(t.server, PORT);
    let reader = t.world.spawn(t.server, async move {
        let connection = incoming.recv().await.unwrap().connection;
        let mut read = Vec::new();
        loop {
            match connection.receive().await {
                Ok(message) => read.push(u32::from_le_bytes(message.try_into().unwrap())),
                Err(reason) => return (read, reason),
            }
        }
    });
    let b = t.b;
    let writer = t.world.spawn(t.client, async move {
        let connection = net::connect(b, PORT, ms(5000)).await.unwrap();
        for n in 0..1_000_u32 {
            connection.send(n.to_le_bytes().to_vec()).unwrap();
            SimRuntime::sleep(ms(1)).await;
        }
    });
    t.world.block_on(writer).unwrap();
    let (read, reason) = t.world.block_on(reader).unwrap();
    assert_eq!(read, (0..1_000).collect::<Vec<_>>());
    assert_eq!(reason, StreamEnd::Closed);
}

#[test]
fn cut_stream_stalls_then_times_out() {
    let t = machine_pair(11);
    let (ours, theirs) = t.connected();
    net::cut(t.a, t.b, true);
    ours.send(b"late".to_vec()).unwrap();
    t.run_for(ms(5_000));
    assert_eq!(theirs.unread_bytes() + ours.unread_bytes(), 4);
    net::cut(t.a, t.b, false);
    assert_eq!(t.world.block_on(theirs.receive()), Ok(b"late".to_vec()));

    // With only the return path cut, the data arrives but the sender gets no acknowledgment.
    net::cut(t.b, t.a, true);
    ours.send(b"heard".to_vec()).unwrap();
    assert_eq!(t.world.block_on(theirs.receive()), Ok(b"heard".to_vec()));
    let since = exec::now();
    assert_eq!(t.world.block_on(ours.receive()), Err(StreamEnd::TimedOut));
    let waited = Duration::from_nanos(exec::now() - since);
    assert!(waited >= net::SEND_TIMEOUT && waited < net::SEND_TIMEOUT + ms(10_000), "{waited:?}");
    assert_eq!(ours.send(vec![]), Err(StreamEnd::TimedOut));
    // A peer that only waits never notices.
    t.run_for(ms(600_000));
    assert!(!theirs.is_closed());
    net::cut(t.b, t.a, false);
    theirs.send(b"anybody?".to_vec()).unwrap();
    assert_eq!(t.world.block_on(theirs.receive()), Err(StreamEnd::Reset));
}

#[test]
fn close_arrives_after_sent_data() {
    let t = machine_pair(12);
    let (ours, theirs) = t.connected();
    let from = Rc::new(Cell::new(Some(ours)));
    let held = from.take().unwrap();
    let task = t.world.spawn(t.client, async move {
        held.send(b"last words".to_vec()).unwrap();
        exec::kill(exec::current_scope());
        std::future::pending::<()>().await;
    });
    assert!(t.world.block_on(task).is_err());
    assert_eq!(t.world.block_on(theirs.receive()), Ok(b"last words".to_vec()));
    assert_eq!(t.world.block_on(theirs.receive()), Err(StreamEnd::Closed));
    // A send to the dead peer succeeds, and is answered with a reset.
    theirs.send(b"hello?".to_vec()).unwrap();
    t.run_for(ms(100));
    assert_eq!(theirs.send(vec![]), Err(StreamEnd::Reset));
}

#[test]
fn close_with_unread_data_resets() {
    let t = machine_pair(13);
    let (ours, theirs) = t.connected();
    theirs.send(b"unread".to_vec()).unwrap();
    t.run_for(ms(100));
    drop(ours);
    assert_eq!(t.world.block_on(theirs.receive()), Err(StreamEnd::Reset));
}

/// Data that a machine had not delivered when it lost power never arrives, even after the link is
/// restored.
#[test]
fn powered_off_machine_delivers_no_more_data() {
    let t = machine_pair(14);
    let (ours, theirs) = t.connected();
    let held = t.world.spawn(t.client, async move {
        ours.send(b"a write".to_vec()).unwrap();
        std::future::pending::<()>().await;
    });
    net::cut(t.a, t.b, true);
    t.run_for(ms(1_000));
    net::set_off(t.a, true);
    exec::crash(t.a);
    assert!(t.world.block_on(held).is_err());
    net::cut(t.a, t.b, false);
    t.run_for(ms(60_000));
    assert!(!theirs.is_closed(), "the peer is not notified of the power loss");
    // The machine reboots and no longer knows the connection.
    net::set_off(t.a, false);
    t.run_for(ms(60_000));
    assert!(!theirs.is_closed(), "the peer gets no reset before it sends");
    theirs.send(b"still there?".to_vec()).unwrap();
    assert_eq!(t.world.block_on(theirs.receive()), Err(StreamEnd::Reset));
}

/// Data already in transit when the power failed still arrives.
#[test]
fn data_in_transit_survives_sender_crash() {
    let t = machine_pair(15);
    let (ours, theirs) = t.connected();
    let _held = t.world.spawn(t.client, async move {
        ours.send(b"a write".to_vec()).unwrap();
        std::future::pending::<()>().await;
    });
    t.run_for(Duration::from_micros(50));
    exec::crash(t.a);
    assert_eq!(t.world.block_on(theirs.receive()), Ok(b"a write".to_vec()));
}

#[test]
fn slow_reader_applies_backpressure() {
    let t = machine_pair(16);
    let (ours, theirs) = t.connected();
    let sent = Rc::new(Cell::new(0));
    let counter = sent.clone();
    let _writer = t.world.spawn(t.client, async move {
        loop {
            ours.writable().await.unwrap();
            ours.send(vec![0; 64 * 1024]).unwrap();
            counter.set(counter.get() + 1);
        }
    });
    t.run_for(ms(1_000));
    assert_eq!(sent.get(), 4);
    for _ in 0..3 {
        t.world.block_on(theirs.receive()).unwrap();
    }
    t.run_for(ms(1_000));
    assert_eq!(sent.get(), 7);
}

#[test]
fn connect_is_refused_or_times_out() {
    let t = machine_pair(17);
    let b = t.b;
    let dial = |timeout| {
        t.world.spawn(t.client, async move {
            let outcome = net::connect(b, PORT, timeout).await;
            (outcome.map(|c| c.peer()), exec::now())
        })
    };
    let (outcome, at) = t.world.block_on(dial(ms(1_000))).unwrap();
    assert_eq!(outcome, Err(ConnectError::Refused));
    assert!(at < SECOND / 10);
    net::cut(t.b, t.a, true);
    let (outcome, at) = t.world.block_on(dial(ms(1_000))).unwrap();
    assert_eq!(outcome, Err(ConnectError::TimedOut));
    assert!(at > SECOND);
    net::cut(t.b, t.a, false);
    // The kernel accepts connections for a paused process, but not for a dead one.
    let _incoming = net::listen(t.server, PORT);
    exec::pause(t.server);
    assert_eq!(t.world.block_on(dial(ms(1_000))).unwrap().0, Ok(t.b));
    exec::kill(t.server);
    assert_eq!(t.world.block_on(dial(ms(1_000))).unwrap().0, Err(ConnectError::Refused));
}

#[test]
fn a_suspended_machine_acknowledges_nothing() {
    let t = machine_pair(18);
    let (ours, theirs) = t.connected();
    exec::suspend(t.b, true);
    ours.send(b"wake up".to_vec()).unwrap();
    t.run_for(ms(10_000));
    exec::suspend(t.b, false);
    assert_eq!(t.world.block_on(theirs.receive()), Ok(b"wake up".to_vec()));
    exec::suspend(t.b, true);
    ours.send(b"wake up".to_vec()).unwrap();
    t.run_for(ms(60_000));
    assert_eq!(ours.send(vec![]), Err(StreamEnd::TimedOut));
    exec::suspend(t.b, false);
}
