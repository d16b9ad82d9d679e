//! Names of event kinds in JSON and on the command line.

use prost::Message as _;
use prost_types::FileDescriptorSet;
use quorate_pb::{DESCRIPTORS, v1};

/// Returns the kind of an event, such as "alarm-raised", or "unknown" if this version does not know
/// it.
pub(crate) fn kind_of(event: &v1::Event) -> String {
    let value = event.kind.as_ref().and_then(|k| serde_json::to_value(k).ok());
    let name = value.as_ref().and_then(|v| v.as_object()).and_then(|o| o.keys().next().cloned());
    name.map_or_else(|| "unknown".to_owned(), |n| n.replace('_', "-"))
}

/// Parses an event kind from a command-line argument.
pub(crate) fn parse_kind(text: &str) -> Result<String, String> {
    let wanted = text.trim().to_ascii_lowercase().replace('_', "-");
    let all = all_kinds();
    match all.contains(&wanted) {
        true => Ok(wanted),
        false => Err(format!("unknown event kind; valid kinds are {}", all.join(", "))),
    }
}

/// Returns the names of all cluster event kinds, from the compiled-in protobuf descriptors of the
/// API.
fn all_kinds() -> Vec<String> {
    let Ok(set) = FileDescriptorSet::decode(DESCRIPTORS) else { return Vec::new() };
    let ours = set.file.iter().filter(|f| f.package() == "quorate.v1");
    let event = ours.flat_map(|f| &f.message_type).find(|m| m.name() == "Event");
    let fields = event.map(|m| m.field.as_slice()).unwrap_or_default();
    let kinds = fields.iter().filter(|f| f.oneof_index.is_some());
    kinds.map(|f| f.name().replace('_', "-")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_those_of_the_api() {
        let kind = v1::event::Kind::AlarmRaised(v1::AlarmRaised::default());
        let event = v1::Event { kind: Some(kind), ..Default::default() };
        assert_eq!(kind_of(&event), "alarm-raised");
        assert_eq!(kind_of(&v1::Event::default()), "unknown");
        assert_eq!(parse_kind("Alarm_raised"), Ok("alarm-raised".to_owned()));
        let error = parse_kind("promotedd").unwrap_err();
        assert!(error.contains("promoted, ") && error.contains("noticed"), "{error}");
    }
}
