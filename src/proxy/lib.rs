//! The way of clients to the right PostgreSQL: ports that lead to the primary of the moment, or to a
//! standby.
//!
//! Owns the sessions of clients from their first byte on. It is told where the servers are, as one value
//! that is watched ([`Routes`]), and knows nothing of who tells it: a crate of its own, which has no other
//! part of the product.
//!
//! ```text
//!   routes      who may serve whom: pure functions of what is known
//!   lag         how late a standby is, by positions that were seen
//!   settings    what the operator wants
//!   balancer    what a load balancer says of a connection
//!   certificate what clients are shown, and what a login is bound to
//!   account     what is told of the clients
//!   admin       lists clients and pools, terminates clients, pauses databases
//!   usage       statistics per user and database
//!   arrival     from a client's first byte to its first packet
//!   opening     the first packet of a client
//!   flow        bytes on their way from one side to the other
//!   frames      the messages after it, read in place
//!   talk        what a session waits for, by the messages that passed
//!   refusal     what a client is told, in PostgreSQL's own form
//!   stream      one connection, plain or encrypted
//!   reach       the way to servers
//!   wire        whole messages, as long as a login lasts
//!   login       from a server that was chosen to a session that works
//!   role        what a server is by its own word
//!   protocol    the names of message types
//!   hba         pg_hba.conf, applied to the client's own address and encryption
//!   login_log   the log line for a refused login
//!   credentials the SCRAM keys that the sessions of a role share
//!   scram       both ends of a login by password, without the password
//!   verifiers   what PostgreSQL keeps of the passwords
//!   relay       the bytes of a session, both ways
//!   tunnel      the same where a client encrypts with its server
//!   own_query   the proxy's own queries on a client's dedicated connection
//!   commit_guard holds back commits that the synchronous standbys have not flushed
//!   sql         the SQL lexer
//!   setting_names the custom settings that a statement names
//!   touch       which statements may change what a session is
//!   state       what a session has, and how another server gives it the same
//!   prepared    the one statement that has prepared something, out of a longer text
//!   moving      from one primary to the next
//!   pool        servers that many clients share, each for the time of a transaction
//!   positions   how far each server is, so that nobody sees an older state than before
//!   reads       which statements a standby can carry out
//!   session     the life of a session
//!   admin       the commands of `hactl proxy`
//!   usage       statistics per user and database
//!   sessions    all of them: limits, keys for cancelling, news
//!   neighbours  proxies of before a reload, which still have clients
//!   place       what is known of one cluster now, and the gate of a switchover
//!   proxy       ports and threads
//! ```

// Real sockets and real time: the simulator has no clients.
#![allow(clippy::disallowed_methods)]

mod account;
mod admin;
mod arrival;
mod balancer;
mod certificate;
mod commit_guard;
mod credentials;
pub mod daemon;
mod flow;
mod hba;
mod lag;
mod login;
mod login_log;
mod moving;
mod neighbours;
mod opening;
mod own_query;
mod place;
mod pool;
mod positions;
mod prepared;
mod proxy;
mod reach;
mod reads;
mod relay;
mod role;
mod routes;
mod scram;
mod session;
mod sessions;
mod setting_names;
mod settings;
mod state;
mod stream;
mod talk;
mod touch;
#[cfg(feature = "fuzzing")]
pub mod trial;
mod tunnel;
mod usage;
mod verifiers;
mod wire;

pub use account::{Account, Ledger, TOLD_MAX, Tally, Told, Who};
pub use admin::{ClientId, ClientInfo, ClientState, Filter, InvalidClientId, truncate_name};
pub use certificate::Certificate;
pub use lag::Lag;
pub use pool::{PoolInfo, PoolStats, ServerInfo, ServerState};
pub use positions::lsn;
pub use proxy::{Proxy, StartError, Trust};
pub use reach::Authority;
pub use routes::{Cluster, Routes, Server, Standby};
pub use settings::Network;
pub use settings::{
    ClusterSettings, Consistency, Encryption, Kind, PoolOverride, PoolSettings, PrimaryReads,
    ServerEncryption, Settings,
};
pub use usage::{Usage, UsageTracker};
pub use verifiers::Source;
