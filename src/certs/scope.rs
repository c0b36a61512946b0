//! Decides which existing certificates a run of `quorate certs` replaces.

/// The certificates to replace, together with their keys.
pub(super) enum RenewalScope<'a> {
    All,
    /// The certificates of `users`. With `adds_hosts`, also the server and peer certificates,
    /// because they lack a requested host.
    Users {
        users: &'a [String],
        adds_hosts: bool,
    },
}

impl<'a> RenewalScope<'a> {
    /// Compares the requested hosts and users with those that the directory already has.
    pub(super) fn new(
        hosts: &[String],
        users: &'a [String],
        existing_hosts: &[String],
        existing_users: &[String],
    ) -> RenewalScope<'a> {
        // Renewal scripts repeat the command that created the directory, with all its flags.
        let repeats_original_command =
            !hosts.is_empty() && users.iter().all(|user| existing_users.contains(user));
        if users.is_empty() || repeats_original_command {
            return RenewalScope::All;
        }

        let adds_hosts = hosts.iter().any(|host| !existing_hosts.contains(host));
        RenewalScope::Users { users, adds_hosts }
    }

    /// Whether the certificate for this user or these hosts is replaced. The certificate that
    /// balancers and web apps present as clients has neither, and only `All` includes it.
    pub(super) fn includes(&self, user: Option<&str>, hosts: &[String]) -> bool {
        match (self, user) {
            (RenewalScope::All, _) => true,
            (RenewalScope::Users { users, .. }, Some(user)) => {
                users.iter().any(|named| named == user)
            }
            (RenewalScope::Users { adds_hosts, .. }, None) => *adds_hosts && !hosts.is_empty(),
        }
    }
}
