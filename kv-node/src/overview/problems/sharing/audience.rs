//! Formats the names of keys and clients for findings, and hides them from other users.

use kv_proto::usage::Holder;

use crate::overview::remedies::pasteable_argument;

/// Number of clients that a finding lists.
const HOLDERS_MAX: usize = 3;

/// Who reads a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::overview) enum Audience {
    /// Any user, the log and bug reports.
    Public,
    /// Users with the role root, who may see names.
    Admin,
}

impl Audience {
    pub(super) fn describe_prefix(self, prefix: &[u8]) -> String {
        match self {
            Audience::Public => "one prefix".to_owned(),
            Audience::Admin => format!("the prefix {:?}", String::from_utf8_lossy(prefix)),
        }
    }

    /// Describes a client that holds leases or watches.
    pub(super) fn describe_client(self, holder: &Holder) -> String {
        match (self, holder.kind.as_str()) {
            (_, "unknown") => "unknown clients".to_owned(),
            (Audience::Public, _) => "one client".to_owned(),
            (Audience::Admin, "address") => format!("address {}", holder.name),
            (Audience::Admin, kind) => format!("{kind} {:?}", holder.name),
        }
    }

    /// Lines of evidence such as `leases of user "ada": 12`.
    pub(super) fn holder_lines(self, resource: &str, holders: &[Holder]) -> Vec<String> {
        let largest = holders.iter().take(HOLDERS_MAX);
        largest
            .map(|holder| {
                format!(
                    "{resource} of {}: {}",
                    self.describe_client(holder),
                    holder.count
                )
            })
            .collect()
    }

    /// A name as an argument of a command; `None` if it is hidden or would not survive pasting.
    pub(super) fn shell_argument(self, name: &[u8]) -> Option<String> {
        pasteable_argument(name).filter(|_| self == Audience::Admin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_or_omitted() {
        assert_eq!(
            Audience::Admin.shell_argument(b"$(a) b/").unwrap(),
            "'$(a) b/'"
        );
        assert_eq!(Audience::Public.shell_argument(b"jobs/"), None);
        for name in [&b""[..], b"--yes", b"a && b", b"a\n", b"a\0", b"\xff"] {
            assert_eq!(Audience::Admin.shell_argument(name), None, "{name:?}");
        }
    }
}
