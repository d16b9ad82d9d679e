//! Reasons why a pooled port does not share a server connection. Their labels appear in metrics
//! and in `hactl doctor`, so a released label never changes.

/// Defines an enum whose variants each have a metric label.
macro_rules! labeled {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $label:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name { $($(#[$variant_doc])* $variant,)* }

        impl $name {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub fn label(self) -> &'static str {
                match self { $(Self::$variant => $label,)* }
            }
        }
    };
}

labeled! {
    /// Why a pooled session keeps its server connection between transactions.
    PinReason {
        TemporaryObject = "temporary_object",
        AdvisoryLock = "advisory_lock",
        Cursor = "cursor",
        Dblink = "dblink",
        Library = "library",
        SessionAuthorization = "session_authorization",
        /// A setting that the user could not change again.
        PrivilegedSetting = "privileged_setting",
        /// A setting whose name cannot be determined, or too many custom settings.
        UnknownSetting = "unknown_setting",
        /// A call of a replication or backup function.
        ReplicationFunction = "replication_function",
        /// A prepared statement that would not be the same if it were prepared again.
        PreparedStatement = "prepared_statement",
        /// The inspection failed, or a statement could not be examined.
        UnknownState = "unknown_state",
        Listen = "listen",
        /// `lastval` or `currval` of an earlier transaction.
        Sequence = "sequence",
        Seed = "seed",
    }
}

labeled! {
    /// Why a client of a pooled port has a dedicated connection.
    UnpooledReason {
        /// The proxy has no credential with which it could log in again for the client.
        Authentication = "authentication",
        Replication = "replication",
    }
}

labeled! {
    /// Why a pooled connection was closed instead of being passed to another client.
    DiscardReason {
        /// The next client needs other startup parameters, or other defaults of its role.
        StartupParameters = "startup_parameters",
        /// It has a custom setting that must be NULL for the next client.
        CustomSetting = "custom_setting",
        /// Its functions may have the variable types of another client or `search_path`.
        SearchPath = "search_path",
        /// A `postgres_fdw` connection.
        ForeignConnection = "foreign_connection",
        /// An extension that may keep session state.
        Extension = "extension",
        LoginTrigger = "login_trigger",
        UnknownState = "unknown_state",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_explains_every_label() {
        let manual = include_str!("../../docs/reference/pooling.md");
        let pinned = PinReason::ALL.iter().map(|reason| reason.label());
        let unpooled = UnpooledReason::ALL.iter().map(|reason| reason.label());
        let discarded = DiscardReason::ALL.iter().map(|reason| reason.label());
        for label in pinned.chain(unpooled).chain(discarded) {
            assert!(manual.contains(&format!("`{label}`")), "{label}");
        }
    }
}
