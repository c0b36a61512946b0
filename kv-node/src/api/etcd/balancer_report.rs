//! Accepts the report that a balancer attaches to a `MemberList` call.
//!
//! Every user may list the members, but a report puts names and links into the console of
//! administrators. Only the users that [`REPORTER_NAME`] describes may therefore send one.

use kv_core::AccessRequest;
use kv_proto::internals::balancers::{REPORT_DENIED_HEADER, REPORT_HEADER, REPORTER_NAME};
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::api::{errors::ApiError, request::session::Session};

/// Records the report in a request's metadata, if there is one. Returns the response's metadata.
pub(super) async fn accept(session: &Session, request: &MetadataMap) -> MetadataMap {
    let mut response = MetadataMap::new();
    let Some(Ok(json)) = request.get_bin(REPORT_HEADER).map(MetadataValue::to_bytes) else {
        return response;
    };
    // A member that has just joined may not know yet that authentication is enabled.
    if !session.node().has_passed_startup_barrier() {
        return response;
    }

    match may_report(session).await {
        Ok(true) => {
            let reports = session.node().instruments().balancers();
            reports.record(&json, session.source().peer, Instant::now());
        }
        Ok(false) => {
            response.insert(REPORT_DENIED_HEADER, MetadataValue::from_static("true"));
        }
        // The caller is unknown for the moment, and will send another report.
        Err(_) => {}
    }
    response
}

async fn may_report(session: &Session) -> Result<bool, ApiError> {
    let caller = session.caller().await?;
    let store = session.node().store();

    // Apart from root, users may read only their own account and the roles that they have.
    let proofs = [
        AccessRequest::UserGet(REPORTER_NAME),
        AccessRequest::RoleGet(REPORTER_NAME),
    ];
    Ok(proofs
        .into_iter()
        .any(|request| store.authorize(&caller, request).is_ok()))
}
