//! The member's current tags. Its custom tags are read again at each reload operation.

use std::sync::Arc;

use quorate_domain::state::Tags;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::clock::Clock;
use quorate_host::runtime::Boxed;
use quorate_types::custom_tags::CustomTags;
use quorate_types::{ClusterName, MemberName};

use crate::Agent;
use crate::driver::Database;
use crate::shared::MemberContext;

/// Callback that reads a member's custom tags from the node's configuration file. It gives `None`
/// if the file no longer has the member, and a message if the tags are invalid.
pub type ReadTagsFn = Arc<
    dyn Fn(ClusterName, MemberName) -> Boxed<'static, Result<Option<CustomTags>, String>>
        + Send
        + Sync,
>;

impl<D: Database, C: Clock> Agent<D, C> {
    /// Makes reload operations update the custom tags with `read`. Only the first call counts.
    pub fn reload_tags_with(&self, read: &ReadTagsFn) {
        for member in &self.members {
            member.read_tags.get_or_init(|| read.clone());
        }
    }
}

impl<D: Database, C: Clock> MemberContext<D, C> {
    /// Returns the tags to register. Below the third level, some controllers would drop the custom
    /// ones, and their states would differ.
    pub(crate) fn tags_for_level(&self, level: FeatureLevel) -> Tags {
        let custom = match level >= FeatureLevel::THIRD {
            true => self.lock().custom_tags.clone(),
            false => CustomTags::new(),
        };
        Tags { custom, ..self.member.tags.clone() }
    }

    /// Reads the custom tags again. After an error, the old ones stay in effect.
    pub(crate) async fn reload_tags(&self) -> Result<(), String> {
        let Some(read) = self.read_tags.get() else { return Ok(()) };
        if let Some(tags) = read(self.member.cluster.clone(), self.member.name.clone()).await? {
            self.lock().custom_tags = tags;
        }
        Ok(())
    }
}
