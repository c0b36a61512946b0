//! IDs and secrets.

/// A new ID. Later ones are greater, and two are never the same in practice.
pub fn new_id() -> String {
    let time_ms = chrono::Utc::now().timestamp_millis();
    // The time and 40 random bits. Both have a fixed width, so that IDs sort by time as text.
    format!("{time_ms:011x}{:010x}", rand::random::<u64>() >> 24)
}

/// A new password or token, which nobody can guess.
pub fn new_secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}
