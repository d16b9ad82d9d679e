//! Transaction pooling: many clients transparently share a few server connections.
//!
//! A client stays attached to its connection between transactions, which costs nothing. Only when
//! another client needs the connection is the backend asked for its session state, unless the
//! client has provably left none. Then either the session is pinned, or its state is saved and the
//! connection is reset. SQL that is not recognized is always followed by that inspection.
//!
//! ```text
//!   login          admits a client as PostgreSQL would now
//!   startup        the startup message that clients have in common; with startup_settings
//!   client         a client without a connection
//!   connect        obtains a connection for it
//!   attachment     a client with a connection
//!   exchange       the protocol state between the two, without I/O
//!   statements     the client's prepared statements
//!   parameters     reported parameters
//!   session_state  state that moves with a client to its next connection
//!   inspect        queries a backend's session state
//!   library        reads the reports of the optional server library, which make most of that unnecessary
//!   catalog        what the code in a database can leave in a session
//!   placeholders   custom settings that no reset removes
//!   cached_types   variable types of functions, which no reset removes either
//!   reset          turns a backend's session into that of another client
//!   internal       the proxy's own statements
//!   routing        read/write splitting
//!   allocator      assigns connections; with affinity, slot, limits, group and server
//!   unpooled       counts logins and dedicated sessions against the limits
//!   share          divides the limits between the proxy's processes; with allowance
//!   minimum        keeps min_pool_size connections open
//!   admin          listings, counters and reconnect; with pause and discards
//! ```

mod admin;
mod affinity;
mod allocator;
mod allowance;
mod attachment;
mod cached_types;
mod catalog;
mod client;
mod connect;
mod discards;
mod exchange;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
mod group;
mod inspect;
mod internal;
mod library;
mod limits;
mod login;
mod minimum;
mod parameters;
mod pause;
mod placeholders;
mod reset;
mod routing;
mod server;
mod session_state;
mod share;
mod slot;
mod slow_start;
mod startup;
mod startup_settings;
mod statements;
mod unpooled;

pub use admin::{PoolInfo, PoolStats, ServerInfo, ServerState};
pub(crate) use allocator::Pools;
pub(crate) use catalog::{DatabaseScans, STATELESS_EXTENSIONS, ScanRegistry, UnseenCode};
pub(crate) use client::serve;
pub(crate) use exchange::internal_query;
pub(crate) use library::load_for_stamp;
pub(crate) use login::{AdmittedClient, adopt_authenticated, log_in_pooled, wait_while_paused};
pub(crate) use pause::PauseChange;
pub(crate) use share::Loads;
pub(crate) use startup::PooledStartup;
pub(crate) use unpooled::UnpooledSlot;
