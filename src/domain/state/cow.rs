//! A copy-on-write wrapper around `Arc`.
//!
//! The control plane state is cloned for every command, because readers keep the previous version.
//! With this wrapper, the cost of a clone depends on what changed, not on the size of the state.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Copy-on-write value that dereferences to `T`. The first mutation of a shared clone copies the
/// value.
#[derive(Default)]
pub struct CowArc<T>(Arc<T>);

impl<T> CowArc<T> {
    /// Whether two copy-on-write values share one allocation, which means that neither was changed.
    /// Values that do not share one may still be equal.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<T> From<T> for CowArc<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Clone for CowArc<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Deref for CowArc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for CowArc<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T: PartialEq> PartialEq for CowArc<T> {
    fn eq(&self, other: &Self) -> bool {
        self.ptr_eq(other) || *self.0 == *other.0
    }
}

impl<T: Eq> Eq for CowArc<T> {}

impl<T: fmt::Debug> fmt::Debug for CowArc<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T: Serialize> Serialize for CowArc<T> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(s)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for CowArc<T> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        T::deserialize(d).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::ClusterName;

    use crate::fixture::{Bench, cluster};
    use crate::state::ControlState;
    use crate::state::command::Change;

    #[test]
    fn command_copies_only_the_changed_cluster() {
        let mut bench = Bench::active("a b c", 1);
        let one = bench.control.clusters[&cluster()].clone();
        let others = (0..100).map(|n| ClusterName::new(format!("other-{n}")).unwrap());
        bench.control.clusters.extend(others.map(|name| (name, (*one).clone().into())));
        let before = bench.control.clone();
        bench.ok(Change::Pause { by: "a test".to_owned(), until: None });
        assert_eq!(bench.control.changed_since(&before), [&cluster()]);
        assert_eq!(before.changed_since(&before.clone()), [] as [&ClusterName; 0]);
        assert_eq!(before.changed_since(&ControlState::default()).len(), 101);
        // Readers of the previous state do not see the change.
        assert_eq!(before.clusters[&cluster()], one);

        let text = serde_json::to_string(&bench.control).unwrap();
        assert_eq!(serde_json::from_str::<ControlState>(&text).unwrap(), bench.control);
    }
}
