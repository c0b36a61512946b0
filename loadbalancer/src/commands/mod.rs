//! Commands that deal with the announcements that balancers read.
