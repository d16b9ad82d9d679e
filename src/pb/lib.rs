//! Generated protobuf and gRPC code, with a few handwritten helpers.
//!
//! The build script generates the modules from `proto/`, and [`v1`] is the public API. The helpers
//! format enums as text and encode error details.

#![forbid(unsafe_code)]

#[allow(missing_docs, clippy::all, clippy::disallowed_methods, clippy::disallowed_types)]
#[allow(clippy::too_many_lines)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/packages.rs"));
}

pub use generated::quorate::*;

/// Descriptors of every `.proto` file, for the reflection service.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Formats the public API's enums as short lowercase text, such as "promoting", for tables, JSON
/// and YAML. A number that this version does not know becomes "unknown-" followed by the number.
pub mod text {
    use serde::Serializer;

    use crate::v1;

    macro_rules! enum_text {
        ($($(#[$doc:meta])* $name:ident: $type:ident, $prefix:literal;)*) => {
            /// An enum of the public API.
            pub trait Text: TryFrom<i32> {
                /// Common prefix of the enum's values in the `.proto` file.
                const PREFIX: &'static str;
                /// Returns the value's name in the `.proto` file.
                fn proto_name(&self) -> &'static str;
            }
            $(
                impl Text for v1::$type {
                    const PREFIX: &'static str = $prefix;
                    fn proto_name(&self) -> &'static str {
                        self.as_str_name()
                    }
                }

                $(#[$doc])*
                pub fn $name<S: Serializer>(value: &i32, serializer: S) -> Result<S::Ok, S::Error> {
                    serializer.serialize_str(&of::<v1::$type>(*value))
                }
            )*
        };
    }

    enum_text! {
        /// Serializes a [`v1::ClusterPhase`] as text.
        cluster_phase: ClusterPhase, "CLUSTER_PHASE_";
        /// Serializes a [`v1::SourceStage`] as text.
        source_stage: SourceStage, "SOURCE_STAGE_";
        /// Serializes a [`v1::SourceAction`] as text.
        source_action: SourceAction, "SOURCE_ACTION_";
        /// Serializes a [`v1::TenureStage`], the stage of a primary's term of office, as text.
        tenure_stage: TenureStage, "TENURE_STAGE_";
        /// Serializes a [`v1::Failsafe`] as text. The failsafe option keeps a primary running while
        /// no controller responds.
        failsafe: Failsafe, "FAILSAFE_";
        /// Serializes a [`v1::CloseReason`], the reason why a primary's term was ended, as text.
        close_reason: CloseReason, "CLOSE_REASON_";
        /// Serializes a [`v1::MemberRole`] as text.
        member_role: MemberRole, "MEMBER_ROLE_";
        /// Serializes a [`v1::Reachability`] as text.
        reachability: Reachability, "REACHABILITY_";
        /// Serializes a [`v1::Fencing`] as text.
        fencing: Fencing, "FENCING_";
        /// Serializes a [`v1::DataState`] as text.
        data_state: DataState, "DATA_STATE_";
        /// Serializes a [`v1::SyncMode`] as text.
        sync_mode: SyncMode, "SYNC_MODE_";
        /// Serializes a [`v1::SpaceLevel`] as text.
        space_level: SpaceLevel, "SPACE_LEVEL_";
        /// Serializes a [`v1::Standing`] as text.
        standing: Standing, "STANDING_";
        /// Serializes a [`v1::Severity`] as text.
        severity: Severity, "SEVERITY_";
        /// Serializes a [`v1::AccessRole`] as text.
        access_role: AccessRole, "ACCESS_ROLE_";
        /// Serializes a [`v1::Encryption`] as text.
        encryption: Encryption, "ENCRYPTION_";
        /// Serializes a [`v1::OperationKind`] as text.
        operation_kind: OperationKind, "OPERATION_KIND_";
        /// Serializes a [`v1::OperationState`] as text.
        operation_state: OperationState, "OPERATION_STATE_";
        /// Serializes a [`v1::ProxyAction`] as text.
        proxy_action: ProxyAction, "PROXY_ACTION_";
        /// Serializes a [`v1::ProxyOutcome`] as text.
        proxy_outcome: ProxyOutcome, "PROXY_OUTCOME_";
    }

    /// Serializes an optional flag as a Boolean, with `None` as false.
    pub fn absent_as_false<S: Serializer>(flag: &Option<bool>, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bool(flag.unwrap_or(false))
    }

    /// Returns the lowercase display name for the numeric value of a protobuf enum.
    pub fn of<E: Text>(value: i32) -> String {
        let Ok(known) = E::try_from(value) else { return format!("unknown-{value}") };
        let name = known.proto_name();
        name.strip_prefix(E::PREFIX).unwrap_or(name).to_ascii_lowercase().replace('_', "-")
    }
}

/// Standard gRPC error details, as carried in `grpc-status-details-bin`.
pub mod details {
    use prost::Message;

    use crate::v1::ErrorInfo;

    /// `google.rpc.Status` from googleapis, defined here because it is too small to justify a
    /// dependency.
    #[derive(Clone, PartialEq, Message)]
    pub struct Status {
        /// The gRPC status code.
        #[prost(int32, tag = "1")]
        pub code: i32,
        #[prost(string, tag = "2")]
        pub message: String,
        #[prost(message, repeated, tag = "3")]
        pub details: Vec<prost_types::Any>,
    }

    const TYPE_URL: &str = "type.googleapis.com/quorate.v1.ErrorInfo";

    /// Encodes a `google.rpc.Status` with `infos` as its details.
    pub fn encode(code: i32, message: &str, infos: &[ErrorInfo]) -> Vec<u8> {
        let details = infos
            .iter()
            .map(|i| prost_types::Any { type_url: TYPE_URL.to_owned(), value: i.encode_to_vec() })
            .collect();
        Status { code, message: message.to_owned(), details }.encode_to_vec()
    }

    /// Decodes Quorate's error details from a `google.rpc.Status`. Returns an empty list if there
    /// are none or the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Vec<ErrorInfo> {
        let Ok(status) = Status::decode(bytes) else { return Vec::new() };
        let ours = status.details.into_iter().filter(|d| d.type_url == TYPE_URL);
        ours.filter_map(|d| ErrorInfo::decode(d.value.as_slice()).ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enums_have_short_text() {
        assert_eq!(text::of::<v1::MemberRole>(v1::MemberRole::Promoting as i32), "promoting");
        assert_eq!(text::of::<v1::Fencing>(v1::Fencing::PidNamespace as i32), "pid-namespace");
        assert_eq!(text::of::<v1::Fencing>(99), "unknown-99");
        let member = v1::Member { role: v1::MemberRole::Standby as i32, ..Default::default() };
        let json = serde_json::to_value(&member).unwrap();
        assert_eq!(json["role"], "standby");
        assert_eq!(json["reachability"], "unspecified");
    }

    #[test]
    fn kinds_of_events_are_named_in_json() {
        let kind = v1::event::Kind::Activated(v1::Activated { member: "a".to_owned() });
        let event = v1::Event { id: 3, kind: Some(kind), ..Default::default() };
        let json = serde_json::to_value(&event).unwrap();
        assert_eq!(json["kind"]["activated"]["member"], "a");
    }

    #[test]
    fn details_round_trip_and_foreign_ones_are_ignored() {
        let info = v1::ErrorInfo { rule: "epoch.current".to_owned(), ..Default::default() };
        let bytes = details::encode(10, "moved on", std::slice::from_ref(&info));
        assert_eq!(details::decode(&bytes), vec![info]);
        assert!(details::decode(b"\xff\xff nonsense").is_empty());
        assert!(details::decode(b"").is_empty());
    }
}
