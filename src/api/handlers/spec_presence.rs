//! Decides whether a field that is absent from an `UpdateSpec` request means "off" or "unknown to
//! the client".
//!
//! `UpdateSpec` replaces the whole configuration, and a client cannot send fields that were added
//! after it was built. Such fields are therefore `optional`, and an absent one keeps its value (see
//! [`crate::convert::spec_from`]).
//!
//! The second release declared `encryption_required` and `early_takeover` as plain `bool`, so its
//! clients omit `false`. This module restores that `false` wherever the client provably knows the
//! two fields.

use quorate_domain::state::access::CallerAuth;
use quorate_pb::v1;
use tonic::Request;

/// Fills in `encryption_required` and `early_takeover` where a client of Quorate's second release
/// omitted them because they are false.
pub(crate) fn restore_omitted_flags(request: &mut Request<v1::UpdateSpecRequest>) {
    let agent = request.metadata().get("user-agent").and_then(|agent| agent.to_str().ok());
    let way = crate::auth::caller().map(|caller| caller.way);
    let is_recent = is_recent_hactl(agent, &request.get_ref().requested_by, way);
    if let Some(spec) = &mut request.get_mut().spec {
        restore(spec, is_recent);
    }
}

/// Checks whether the caller is a `hactl` newer than the first release, which could use neither API
/// tokens nor the local socket. Other programs can add a token to gRPC stubs of any age, so `hactl`
/// is recognized by its gRPC library and by the `user@host` that it sends.
fn is_recent_hactl(user_agent: Option<&str>, requested_by: &str, way: Option<CallerAuth>) -> bool {
    matches!(way, Some(CallerAuth::Socket | CallerAuth::Key))
        && user_agent.is_some_and(|agent| agent.starts_with("tonic/"))
        && requested_by.contains('@')
}

fn restore(spec: &mut v1::ClusterSpec, is_recent_hactl: bool) {
    // Both fields came in one release: a client that sends one knows the other.
    let flags = [&mut spec.encryption_required, &mut spec.early_takeover];
    if is_recent_hactl || flags.iter().any(|flag| flag.is_some()) {
        for flag in flags {
            flag.get_or_insert(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate_domain::spec::{OptionKind, SPEC_OPTIONS, diff_specs};
    use quorate_domain::state::ClusterSpec;

    use super::*;
    use crate::convert;

    /// The highest field number of `ClusterSpec` in the first release.
    const FIRST_RELEASE_FIELD_MAX: i32 = 15;

    fn fields() -> Vec<prost_types::FieldDescriptorProto> {
        let files = prost_types::FileDescriptorSet::decode(quorate_pb::DESCRIPTORS).unwrap().file;
        let public = files.into_iter().filter(|file| file.package() == "quorate.v1");
        let mut messages = public.flat_map(|file| file.message_type);
        messages.find(|message| message.name() == "ClusterSpec").unwrap().field
    }

    /// Returns the cluster configuration as sent by an older client that knows only the protobuf
    /// fields up to `field_max`.
    fn sent_by_old_client(spec: &ClusterSpec, field_max: i32) -> v1::ClusterSpec {
        use prost::encoding::{DecodeContext, decode_key, skip_field};
        let bytes = convert::spec(spec).encode_to_vec();
        let (mut rest, mut kept) = (bytes.as_slice(), Vec::new());
        while !rest.is_empty() {
            let start = rest;
            let (number, wire_type) = decode_key(&mut rest).unwrap();
            skip_field(wire_type, number, &mut rest, DecodeContext::default()).unwrap();
            if i64::from(number) <= i64::from(field_max) {
                kept.extend_from_slice(&start[..start.len() - rest.len()]);
            }
        }
        v1::ClusterSpec::decode(kept.as_slice()).unwrap()
    }

    #[test]
    fn fields_added_after_the_first_release_have_presence() {
        for field in fields().iter().filter(|field| field.number() > FIRST_RELEASE_FIELD_MAX) {
            let has_presence = field.proto3_optional()
                || (field.r#type() == prost_types::field_descriptor_proto::Type::Message
                    && field.label() != prost_types::field_descriptor_proto::Label::Repeated);
            assert!(has_presence, "declare {} as optional, or wrap it in a message", field.name());
        }
    }

    #[test]
    fn an_update_by_an_older_client_keeps_every_option() {
        for key in SPEC_OPTIONS {
            let mut current = ClusterSpec::new(Vec::new());
            match &key.kind {
                OptionKind::Flag { get, set } => {
                    let default = get(&current);
                    set(&mut current, !default);
                }
                OptionKind::Number { range, set, .. } => set(&mut current, *range.end()),
                OptionKind::Text { set, example, .. } => set(&mut current, example).unwrap(),
                OptionKind::Lines { set, .. } => set(&mut current, vec!["line".to_owned()]),
                OptionKind::Initdb => current.initdb.data_checksums = false,
                // These are fields of the first release.
                OptionKind::Mode
                | OptionKind::Parameters
                | OptionKind::Roles
                | OptionKind::Databases => continue,
            }
            for (field_max, is_recent_hactl) in [(FIRST_RELEASE_FIELD_MAX, false), (17, true)] {
                let mut sent = sent_by_old_client(&current, field_max);
                restore(&mut sent, is_recent_hactl);
                let updated = convert::spec_from(sent, &current).unwrap();
                assert_eq!(diff_specs(&current, &updated), [], "{}", key.name);
            }
        }
    }

    #[test]
    fn a_client_that_knows_the_flags_turns_them_off() {
        let defaults = ClusterSpec::new(Vec::new());
        let current = ClusterSpec { encryption_required: true, early_takeover: true, ..defaults };
        for (sent, is_recent_hactl, expected) in [
            ((None, None), false, (true, true)),
            ((None, None), true, (false, false)),
            ((Some(true), None), false, (true, false)),
            ((None, Some(true)), false, (false, true)),
            ((Some(false), Some(false)), false, (false, false)),
        ] {
            let mut spec = convert::spec(&current);
            (spec.encryption_required, spec.early_takeover) = sent;
            restore(&mut spec, is_recent_hactl);
            let updated = convert::spec_from(spec, &current).unwrap();
            assert_eq!((updated.encryption_required, updated.early_takeover), expected, "{sent:?}");
        }
    }

    #[test]
    fn only_hactl_with_a_token_or_on_the_socket_is_recent() {
        let tonic = Some("tonic/0.14.9");
        assert!(is_recent_hactl(tonic, "root@n1", Some(CallerAuth::Socket)));
        assert!(is_recent_hactl(tonic, "ann@laptop", Some(CallerAuth::Key)));
        assert!(!is_recent_hactl(tonic, "ann@laptop", Some(CallerAuth::Open)));
        assert!(!is_recent_hactl(tonic, "", Some(CallerAuth::Key)));
        assert!(!is_recent_hactl(Some("grpc-python/1.60"), "ann@laptop", Some(CallerAuth::Key)));
    }

    #[test]
    fn an_absent_flag_is_false_in_json() {
        let json = serde_json::to_value(v1::ClusterSpec::default()).unwrap();
        assert_eq!([&json["encryption_required"], &json["early_takeover"]], [false, false]);
    }
}
