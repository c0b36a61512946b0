//! Finds the member that an argument means: by ID, or by name.
//!
//! Names such as `db1` are also valid IDs. A member with that ID takes precedence, so that scripts
//! keep their meaning and every member can be selected.

use kv_client::Error;
use kv_process::{errln, numbers::parse_id};
use kv_proto::etcdserverpb::Member;

use crate::{caller::Caller, commands::Session, exit::Failure, text::format_id};

/// The number of hexadecimal digits in an ID, including leading zeros.
const ID_DIGITS: usize = 16;

/// An argument that selects a member. Only the member list can tell an ID from a name.
#[derive(Clone, Debug)]
pub(crate) enum MemberRef {
    /// An ID that is written exactly as the client prints it, or with at least [`ID_DIGITS`]
    /// characters.
    Number(u64),
    /// Anything else, such as `n1`, `01` or `DB1`.
    Text(String),
}

impl MemberRef {
    pub(crate) fn parse(text: &str) -> Result<MemberRef, &'static str> {
        match parse_id(text) {
            Some(id) if format_id(id) == text || text.len() >= ID_DIGITS => {
                Ok(MemberRef::Number(id))
            }
            // An empty argument, such as an unset shell variable, must not select a member that has
            // no name yet.
            _ if text.trim().is_empty() => Err("expected a member's name or ID"),
            _ => Ok(MemberRef::Text(text.to_owned())),
        }
    }
}

impl Session {
    pub(crate) async fn resolve_member_id(&self, member: &MemberRef) -> Result<u64, Failure> {
        let (id, name) = match member {
            MemberRef::Number(id) => (Some(*id), format_id(*id)),
            MemberRef::Text(text) => (parse_id(text), text.clone()),
        };

        // When started under the name `etcdctl`, the program accepts only IDs, as etcdctl does.
        if self.caller == Caller::Etcdctl {
            let message = format!("{name:?} is not a member ID in hexadecimal");
            return id.ok_or_else(|| {
                Failure::usage(message, "nothing was sent; `member list` shows the IDs")
            });
        }

        if let Some(id) = id
            && self.should_treat_as_id(id, &name).await?
        {
            return Ok(id);
        }

        // If a member was replaced by one with the same name, a stale list could give the old ID.
        let is_linearizable = true;
        resolve_name(
            &self.client.member_list(is_linearizable).await?.members,
            &name,
        )
    }

    /// Whether an argument that is valid both as `id` and as `name` means the ID. It does unless
    /// only the name matches a member. If neither does, the server reports the unknown ID.
    async fn should_treat_as_id(&self, id: u64, name: &str) -> Result<bool, Error> {
        let is_linearizable = false;
        let members = match self.client.member_list(is_linearizable).await {
            Ok(response) => response.members,
            // Send the command anyway, so that the server itself decides on it, and audits it.
            Err(Error::Rejected { .. }) => return Ok(true),
            Err(error) => return Err(error),
        };

        let matches_id = members.iter().any(|member| member.id == id);
        let matches_name_of_other = ids_with_name(&members, name)
            .iter()
            .any(|other| *other != id);
        if matches_id && matches_name_of_other {
            errln!("note: {name:?} is read as an ID, although another member has that name");
        }
        Ok(matches_id || !matches_name_of_other)
    }
}

/// The IDs of the members with this name. Spaces around it, as in a cell of a table, are ignored.
fn ids_with_name(members: &[Member], name: &str) -> Vec<u64> {
    let matching = members
        .iter()
        .filter(|member| member.name.trim() == name.trim());
    matching.map(|member| member.id).collect()
}

fn resolve_name(members: &[Member], name: &str) -> Result<u64, Failure> {
    match &ids_with_name(members, name)[..] {
        [id] => Ok(*id),
        [] => {
            let labels: Vec<String> = members.iter().map(member_label).collect();
            Err(Failure::usage(
                format!("no member has the name or ID {name:?}"),
                format!("nothing was changed; the members are {}", labels.join(", ")),
            ))
        }
        several => {
            let ids: Vec<String> = several.iter().copied().map(format_id).collect();
            Err(Failure::usage(
                format!(
                    "{} members have the name {name:?}: {}",
                    ids.len(),
                    ids.join(", ")
                ),
                "nothing was changed; use an ID, which `member list` shows with its addresses",
            ))
        }
    }
}

fn member_label(member: &Member) -> String {
    if member.name.is_empty() {
        format!("{:x} (no name until it starts)", member.id)
    } else {
        member.name.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_must_select_exactly_one_member() {
        let members = [(10, "n1"), (11, "twin"), (12, "twin"), (13, "")].map(|(id, name)| Member {
            id,
            name: name.to_owned(),
            ..Member::default()
        });
        assert_eq!(resolve_name(&members, " n1\r"), Ok(10));

        let error = |name| resolve_name(&members, name).unwrap_err().message;
        assert_eq!(error("twin"), r#"2 members have the name "twin": b, c"#);
        assert_eq!(error("N1"), r#"no member has the name or ID "N1""#);
        assert!(MemberRef::parse(" ").is_err());
    }
}
