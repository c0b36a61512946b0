//! The calls with which `quorate migrate` copies another cluster.
//!
//! The target is a standby, which rejects clients until it is promoted. A cutover is the last step
//! of a migration: only the latest one can promote the standby.

use kv_core::{Copied, KeyValue, Record, Revision, Source, StandbyChange};
use kv_proto::etcdserverpb::{PutRequest, RangeRequest};

use crate::api_server::harness::TestServer;

const STANDBY_PATH: &str = "/v1/cluster/standby";
const NO_CUTOVER: u64 = 0;
/// The cluster being copied. The copy begins with its backup at revision 2.
const SOURCE_CLUSTER: Source = Source {
    cluster_id: 0xc1,
    backup_revision: 2,
    cutover: NO_CUTOVER,
};

impl TestServer {
    /// Sends a change. Returns the HTTP status and the error message, which is empty on success.
    async fn change_standby(&self, change: StandbyChange) -> (u16, String) {
        let response = self
            .request("POST", STANDBY_PATH, &[], change.to_bytes().unwrap())
            .await;
        let message = response.json()["message"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        (response.status, message)
    }
}

fn put(key: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        ..PutRequest::default()
    }
}

/// The change that copies a put from the source cluster.
fn copy_put(revision: i64, key: &'static str) -> StandbyChange {
    let kv = KeyValue {
        key: key.into(),
        value: "copied".into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 0,
    };
    StandbyChange::Copy(Copied {
        records: vec![(
            Revision {
                main: revision,
                sub: 0,
            },
            Record::Put(kv),
        )],
        ..Copied::default()
    })
}

#[tokio::test]
async fn a_cluster_is_copied_and_promoted() {
    let server = TestServer::start_empty().await;
    let success = || (200, String::new());
    let conflict = |message: &str| (409, message.to_owned());
    let promote = |id, revision| StandbyChange::Promote { id, revision };

    assert_eq!(
        server.change_standby(copy_put(2, "a")).await,
        conflict("quorate: this cluster is not a standby")
    );

    assert_eq!(
        server
            .change_standby(StandbyChange::Begin(SOURCE_CLUSTER))
            .await,
        success()
    );
    assert_eq!(server.change_standby(copy_put(7, "a")).await, success());
    // A copied record with an empty key is invalid.
    assert_eq!(
        server.change_standby(copy_put(8, "")).await,
        (400, "quorate: the copied data is invalid".to_owned())
    );

    // Until the promotion, only serializable reads are possible.
    let standby_error =
        "quorate: this cluster is a standby: it can be used once it has been promoted";
    let mut kv = server.kv();
    let linearizable_read = RangeRequest {
        key: "a".into(),
        ..RangeRequest::default()
    };
    let serializable_read = RangeRequest {
        serializable: true,
        ..linearizable_read.clone()
    };
    assert_eq!(kv.put(put("b")).await.unwrap_err().message(), standby_error);
    assert_eq!(
        kv.range(linearizable_read).await.unwrap_err().message(),
        standby_error
    );
    assert_eq!(
        kv.range(serializable_read).await.unwrap().into_inner().kvs[0].mod_revision,
        7
    );
    assert_eq!(server.get("/readyz").await.status, 503);

    // A promotion must name the latest cutover (5) and the revision that the standby has (7).
    assert_eq!(
        server
            .change_standby(StandbyChange::Cutover { id: 5 })
            .await,
        success()
    );
    assert_eq!(
        server.change_standby(promote(4, 7)).await,
        conflict("quorate: another cutover has begun")
    );
    assert_eq!(
        server.change_standby(promote(5, 8)).await,
        conflict("quorate: the standby is at another revision")
    );

    let status = server.get(STANDBY_PATH).await.json();
    assert_eq!(
        (&status["source"], &status["has_cutover"]),
        (&"c1".into(), &true.into())
    );

    // After the promotion, the cluster accepts writes, and continues the copied revisions.
    assert_eq!(server.change_standby(promote(5, 7)).await, success());
    assert_eq!(
        kv.put(put("b"))
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision,
        8
    );
    assert_eq!(server.get("/readyz").await.status, 200);

    assert_eq!(
        server
            .change_standby(StandbyChange::Begin(SOURCE_CLUSTER))
            .await,
        conflict("quorate: this cluster already contains data, so it cannot become a standby")
    );
    let malformed = server.request("POST", STANDBY_PATH, &[], "nonsense").await;
    assert_eq!(
        malformed.status_and_error(),
        (400, "not_understood".to_owned())
    );
    server.stop().await;
}
