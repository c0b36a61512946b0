//! Where the library keeps its data in the store. `setup.rs` says which service may use what.

/// The users, by ID.
pub(crate) const USERS: &str = "library/users/";
/// The books, by ID.
pub(crate) const BOOKS: &str = "library/books/";
/// The copies that are reserved or lent, as `BOOK/COPY`.
pub(crate) const COPIES: &str = "library/copies/";
/// The loans of each user, by the ID of the user.
pub(crate) const LOANS: &str = "library/loans/";
/// The password with which one service calls another.
pub(crate) const SECRETS: &str = "library/secrets/";
/// The hash of the librarians' password, if the login is on.
pub(crate) const LOGIN: &str = "library/login/";
