//! Checks how claims are inherited, for the fuzz target `document`.

use std::collections::BTreeSet;

use kv_proto::mvccpb::KeyValue;

use super::Claims;

/// Reads the input as the announcement of another instance. It can only make the claims to this
/// instance's own paths older, and reading it again changes nothing.
pub(crate) fn check_claims(input: &[u8]) {
    let own_paths = BTreeSet::from(["/", "/shop"]);
    let own_revision = 30;
    let instance = KeyValue {
        create_revision: 20,
        value: input.to_vec().into(),
        ..KeyValue::default()
    };

    let mut claims = Claims::default();
    claims.record("/shop", own_revision);
    claims.inherit_from(&instance, &own_paths);
    assert!(claims.0["/shop"] <= own_revision);
    for (path, revision) in &claims.0 {
        assert!(own_paths.contains(path.as_str()) && *revision > 0);
    }

    let inherited = claims.0.clone();
    claims.inherit_from(&instance, &own_paths);
    assert_eq!(claims.0, inherited);
}
