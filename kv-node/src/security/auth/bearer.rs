//! What all kinds of tokens say about their user.

/// The user that a token was issued to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Bearer {
    /// The user's name.
    pub name: String,
    /// The auth revision at which the user authenticated.
    pub revision: u64,
}
