//! The client library's typed documents, on a real node.

use kv_client::{Document, DocumentError, Documents};
use quorate_harness::{put, start_single_node};
use serde::{Deserialize, Serialize};

const FROM_START: Option<&str> = None;
/// A limit that exceeds the number of documents in any test.
const LARGE_LIMIT: u32 = 10;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Product {
    name: String,
    quantity: u32,
}

fn product(name: &str, quantity: u32) -> Product {
    Product {
        name: name.to_owned(),
        quantity,
    }
}

fn names(documents: &[Document<Product>]) -> Vec<&str> {
    documents
        .iter()
        .map(|document| document.name.as_str())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_document_updates_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (_node, client) = start_single_node(dir.path()).await;
    let products: Documents<Product> = Documents::new(&client, "products/");

    assert!(products.get("hat").await.unwrap().is_none());
    let hat = products.create("hat", product("Hat", 3)).await.unwrap();
    assert_eq!(products.get("hat").await.unwrap().as_ref(), Some(&hat));
    let duplicate = products.create("hat", product("Other hat", 1)).await;
    assert!(matches!(duplicate, Err(DocumentError::Exists(name)) if name == "hat"));

    // Two people read the same document and both write it: the second gets an error.
    let sell_one = |hat: &Document<Product>| {
        let mut hat = hat.clone();
        hat.value.quantity -= 1;
        hat
    };
    let once_sold = products.update(sell_one(&hat)).await.unwrap();
    for stale_result in [
        products.update(sell_one(&hat)).await.map(drop),
        products.delete(hat.clone()).await,
    ] {
        assert!(matches!(stale_result, Err(DocumentError::Changed(name)) if name == "hat"));
    }
    let twice_sold = products.update(sell_one(&once_sold)).await.unwrap();
    assert_eq!(
        products.get("hat").await.unwrap().unwrap().value.quantity,
        1
    );

    // A transaction changes both documents or none.
    let tie = product("Tie", 5);
    // `as_read` holds if a document is unchanged, or with `None` if it does not exist. `change_if`
    // returns the new revision, or `None` if a condition does not hold.
    let replace_hat_with_tie = async |hat: Option<&Document<Product>>| {
        let conditions = vec![products.as_read("hat", hat), products.as_read("tie", None)];
        let changes = vec![products.put("tie", &tie).unwrap(), products.remove("hat")];
        client.change_if(conditions, changes).await.unwrap()
    };
    assert_eq!(replace_hat_with_tie(None).await, None);
    assert_eq!(replace_hat_with_tie(Some(&hat)).await, None);
    let revision = replace_hat_with_tie(Some(&twice_sold)).await.unwrap();
    let remaining = products.list(FROM_START, LARGE_LIMIT).await.unwrap();
    assert_eq!(
        (names(&remaining), remaining[0].revision),
        (vec!["tie"], revision)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_are_listed_in_pages() {
    let dir = tempfile::tempdir().unwrap();
    let (_node, client) = start_single_node(dir.path()).await;
    let products: Documents<Product> = Documents::new(&client, "products/");
    for name in ["b", "a", "a/1", "c"] {
        products.create(name, product(name, 1)).await.unwrap();
    }
    // These keys are just outside the prefix, and must not be listed.
    for key in ["products", "products0"] {
        put(&client, key, "").await.unwrap();
    }

    let first_page = products.list(FROM_START, 2).await.unwrap();
    assert_eq!(names(&first_page), ["a", "a/1"]);
    let rest = products.list(Some("a/1"), LARGE_LIMIT).await.unwrap();
    assert_eq!(names(&rest), ["b", "c"]);
    assert!(
        products
            .list(Some("c"), LARGE_LIMIT)
            .await
            .unwrap()
            .is_empty()
    );
    assert!(products.list(FROM_START, 0).await.unwrap().is_empty());
    assert_eq!(names(&products.newest(3).await.unwrap()), ["c", "a/1", "a"]);
    // `below("a")` has the documents under `products/a/`.
    assert_eq!(names(&products.below("a").newest(3).await.unwrap()), ["1"]);

    put(&client, "products/d", "no JSON").await.unwrap();
    let error = products.get("d").await.unwrap_err().to_string();
    assert!(error.starts_with("d: expected"), "{error}");
}
