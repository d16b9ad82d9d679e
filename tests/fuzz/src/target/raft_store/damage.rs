//! Simulated disk corruption of the Raft store.

use std::ops::ControlFlow;

use quorate_raft::storage::kv::{Batch, Keyspace, KvEngine};
use quorate_raft::storage::kv_mem::KvMem;
use quorate_raft::storage::record;

use crate::input::FuzzInput;

/// Corruption that was injected.
#[derive(Debug)]
pub enum Damage {
    /// The bytes of a value changed.
    Changed {
        /// Key space and key, for messages.
        location: String,
    },
    /// A key was deleted.
    Lost { space: Keyspace, key: Vec<u8> },
    /// A value was replaced by another with a valid checksum, which no real disk does.
    Replaced,
}

/// Injects one corruption. Returns `None` if nothing changed.
pub fn inflict(input: &mut FuzzInput<'_>, engine: &KvMem) -> Option<Damage> {
    let mut all = Vec::new();
    for space in [Keyspace::Meta, Keyspace::Log, Keyspace::State] {
        engine
            .range(space, &[], None, &mut |key, value| {
                all.push((space, key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            })
            .ok()?;
    }
    if all.is_empty() {
        return None;
    }
    let (space, key, value) = input.pick(&all);
    let location = || format!("{space:?} {:?}", String::from_utf8_lossy(&key));
    let put = |value: Vec<u8>| {
        let mut batch = Batch::new();
        batch.put(space, key.clone(), value);
        engine.submit(batch, true, Box::new(|_| {}));
    };
    let changed = |new: Vec<u8>| {
        let differs = new != value;
        put(new);
        differs.then_some(Damage::Changed { location: location() })
    };
    match input.below(8) {
        0 | 1 => {
            let mut batch = Batch::new();
            batch.delete(space, key.clone());
            engine.submit(batch, true, Box::new(|_| {}));
            Some(Damage::Lost { space, key })
        }
        2 | 3 => {
            let bit = usize::from(input.byte()) << 8 | usize::from(input.byte());
            let bit = bit % (value.len() * 8).max(1);
            engine.flip_bit(space, &key, bit).then_some(Damage::Changed { location: location() })
        }
        4 => {
            let length = input.below(value.len().clamp(1, 256));
            changed(value.get(..length).unwrap_or_default().to_vec())
        }
        5 => {
            // Use the value of another key.
            let (_, _, other) = input.pick(&all);
            changed(other)
        }
        6 => changed(input.bytes(16).to_vec()),
        _ => {
            let n = usize::from(input.byte());
            put(record::add_checksum(space, &key, input.bytes(n)));
            Some(Damage::Replaced)
        }
    }
}
