//! Listings of what each release offers to its users, and the check that none of it disappears.
