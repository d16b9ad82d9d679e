//! Conformance scenarios, one for each rule of PostgreSQL. Each cites its source: a section of the
//! manual, or a source file and function.

pub mod orphans;
pub mod replay;
pub mod rewinds;
pub mod standbys;
pub mod timelines;
pub mod waiters;
pub mod wal;
pub mod walsenders;
