//! The password with which one service of the library calls another.

use example_service::{Problem, new_secret};
use kv_client::{Client, Documents};

/// The header with the password that the services share. It is kept in the store, which visitors
/// cannot reach. The first call creates it.
pub(crate) async fn authorization_header(store: &Client) -> Result<String, Problem> {
    let secrets: Documents<String> = Documents::new(store, "library/secrets/");
    loop {
        if let Some(password) = secrets.get("password").await? {
            return Ok(format!("Bearer {}", password.value));
        }

        let changes = vec![secrets.put("password", &new_secret())?];
        store
            .change_if(vec![secrets.absent("password")], changes)
            .await?;
    }
}
