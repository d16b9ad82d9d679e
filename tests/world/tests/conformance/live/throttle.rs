//! TCP proxy that stalls after a limited number of bytes from the server.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

/// Forwards connections to a server until its responses exceed a byte limit.
pub struct Throttle {
    port: u16,
    state: Arc<ThrottleState>,
}

struct ThrottleState {
    limit: u64,
    bytes_received: AtomicU64,
    stalled: AtomicBool,
}

impl Throttle {
    /// Starts a proxy to the server on `port` that forwards at most `limit` bytes from it.
    pub fn new(port: u16, limit: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let listen_port = listener.local_addr().unwrap().port();
        let state =
            Arc::new(ThrottleState { limit, bytes_received: 0.into(), stalled: false.into() });
        let shared = Arc::clone(&state);
        // The threads exit with their connections, or with the test.
        thread::spawn(move || {
            for client in listener.incoming() {
                let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
                let state = Arc::clone(&shared);
                let client = client.unwrap();
                thread::spawn(move || forward(client, server, &state));
            }
        });
        Self { port: listen_port, state }
    }

    /// Returns the port that the proxy listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the number of bytes received from the server.
    pub fn bytes_received(&self) -> u64 {
        self.state.bytes_received.load(Ordering::SeqCst)
    }

    /// Checks whether the limit was reached and data is being withheld.
    pub fn is_stalled(&self) -> bool {
        self.state.stalled.load(Ordering::SeqCst)
    }
}

/// Serves one connection.
fn forward(mut client: TcpStream, mut server: TcpStream, state: &ThrottleState) {
    let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
    let upwards = thread::spawn(move || {
        // The copy ends when either side closes, which is normal.
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
    let mut buffer = [0; 16384];
    while let Ok(count @ 1..) = server.read(&mut buffer) {
        if state.bytes_received.fetch_add(count as u64, Ordering::SeqCst) + count as u64
            > state.limit
        {
            state.stalled.store(true, Ordering::SeqCst);
            // The client sees an open connection without data until it disconnects.
            let _ = upwards.join();
            return;
        }
        if client.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = client.shutdown(Shutdown::Both);
}
