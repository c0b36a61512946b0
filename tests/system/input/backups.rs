//! Backups that are compressed, cut off, or no backups at all.
