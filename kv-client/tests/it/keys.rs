//! Keys and transactions.

use quorate_client::Error;

use super::{LONG_TTL_S, on_both_stores};

#[tokio::test]
async fn keys_are_written_read_listed_and_deleted() {
    on_both_stores(async |client| {
        let keys = client.keys();
        let revision = keys.put("a/1", "one").await.unwrap();
        keys.put_with_ttl(b"a/\xff", [0xff], LONG_TTL_S)
            .await
            .unwrap();
        keys.put("a0", "").await.unwrap();

        let one = keys.get("a/1").await.unwrap().unwrap();
        assert_eq!(
            (one.text(), one.revision, one.lease),
            (Ok("one"), revision, None)
        );
        let listed = keys.list("a/").await.unwrap();
        assert_eq!((listed.len(), &listed[0]), (2, &one));
        assert!(listed[1].text().is_err() && listed[1].lease.is_some());

        assert!(keys.delete_prefix("").await.unwrap_err().is_refusal());
        assert_eq!(keys.list("").await.unwrap().len(), 3);
        assert_eq!(keys.delete_prefix("a/").await.unwrap(), 2);
        assert!(keys.delete("a0").await.unwrap());
        assert!(!keys.delete("a0").await.unwrap());
        assert_eq!(keys.get("a0").await.unwrap(), None);
    })
    .await;
}

#[tokio::test]
async fn a_transaction_names_the_condition_that_failed() {
    on_both_stores(async |client| {
        client.keys().put("old", "value").await.unwrap();
        let old = client.keys().get("old").await.unwrap().unwrap();
        let rename = client.transaction().if_absent("other").if_unchanged(&old);
        let rename = rename.delete("old").put("new", &old.value);

        let revision = rename.clone().commit().await.unwrap();
        let error = rename.commit().await.unwrap_err();
        assert!(matches!(&error, Error::ConditionFailed { index: 1, key } if key == "old"));

        let all = client.keys().list("").await.unwrap();
        assert_eq!((all.len(), all[0].revision), (1, revision));
    })
    .await;
}

#[tokio::test]
async fn a_transaction_has_room_for_the_documented_number_of_operations() {
    on_both_stores(async |client| {
        let keys = (0..127).map(|number| number.to_string());
        let add = |all: quorate_client::Transaction, key| all.if_absent(&key).put(&key, "");
        keys.fold(client.transaction(), add).commit().await.unwrap();
        assert_eq!(client.keys().list("").await.unwrap().len(), 127);
    })
    .await;
}
