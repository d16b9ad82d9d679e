//! Checks that every item in `proto/` has a comment, because those comments are the API reference.

use prost::Message;
use prost_types::FileDescriptorSet;
use prost_types::source_code_info::Location;

/// Field numbers in `descriptor.proto`, which make up the paths of source locations.
const MESSAGES: i32 = 4;
const ENUMS: i32 = 5;
const SERVICES: i32 = 6;

/// Checks whether the path names a message, field, enum, enum value, service or method.
fn is_item(path: &[i32]) -> bool {
    matches!(path, [MESSAGES | ENUMS | SERVICES, _] | [MESSAGES | ENUMS | SERVICES, _, 2, _])
}

#[test]
fn everything_is_documented() {
    let set = FileDescriptorSet::decode(quorate_pb::DESCRIPTORS).expect("decode the descriptors");
    let mut undocumented = Vec::new();
    let mut items = 0;
    for file in set.file.iter().filter(|f| f.package().starts_with("quorate.")) {
        let info = file.source_code_info.as_ref().expect("comments are compiled in");
        for location in info.location.iter().filter(|l| is_item(&l.path)) {
            items += 1;
            if !reads_as_a_sentence(location) {
                undocumented.push(format!("proto/{}:{}", file.name(), location.span[0] + 1));
            }
        }
    }
    assert!(items > 100, "{items}");
    assert_eq!(undocumented, [""; 0], "these items lack a full-sentence comment");
}

fn reads_as_a_sentence(location: &Location) -> bool {
    let text = location.leading_comments().trim();
    text.ends_with(['.', '?', ')']) && text.chars().next().is_some_and(|c| !c.is_lowercase())
}
