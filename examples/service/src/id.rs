//! IDs and secrets.

/// Generates an ID that is unique in practice. IDs sort by the millisecond of their creation.
pub fn new_id() -> String {
    let time_ms = chrono::Utc::now().timestamp_millis();
    let random_40_bits = rand::random::<u64>() >> (u64::BITS - 40);
    // Both parts have a fixed width, so that IDs sort by time as text.
    format!("{time_ms:011x}{random_40_bits:010x}")
}

/// Generates a password or token from 128 random bits.
pub fn new_secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}
