//! The password with which one service of the library calls another.

use example_service::{Problem, new_secret};
use kv_client::{Client, Documents};

/// The value of the `Authorization` header with the password that the services share. The password
/// is kept in the store, which visitors cannot reach. The first call creates it.
pub(crate) async fn authorization_header(store: &Client) -> Result<String, Problem> {
    let secrets: Documents<String> = Documents::new(store, "library/secrets/");
    loop {
        if let Some(password) = secrets.get("password").await? {
            return Ok(format!("Bearer {}", password.value));
        }

        // If several services race to create the password, one wins, and all then read its value.
        let changes = vec![secrets.put("password", &new_secret())?];
        store
            .change_if(vec![secrets.absent("password")], changes)
            .await?;
    }
}
