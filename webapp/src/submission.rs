//! Recognizes a form that is sent more than once, by the balancer, the page's script or a second
//! click, so that visitors are not told that their own name is taken.
//!
//! The query of the form's address has two parameters for this: `ticket` is an idempotency key, and
//! `unsure` says that an earlier request may have stored the name. Instances of earlier releases
//! ignore the query, whereas they would reject a hidden field.

use crate::urls::parse_form;
use kv_names::Name;

/// One submission of the registration form, including all requests that retry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Submission {
    /// A random idempotency key, which is the same in all those requests.
    ticket: u128,
    /// Whether one of them may have stored the name.
    pub may_be_stored: bool,
}

impl Submission {
    pub(crate) fn random() -> Submission {
        Submission {
            ticket: rand::random(),
            may_be_stored: false,
        }
    }

    /// Reads the query of [`Submission::form_action`]. Without a valid ticket, the submission is a
    /// new one.
    pub(crate) fn from_query(query: &str) -> Submission {
        let mut submission = Submission::random();
        for (field, value) in parse_form(query.as_bytes()).unwrap_or_default() {
            match field.as_str() {
                "ticket" => {
                    submission.ticket =
                        u128::from_str_radix(&value, 16).unwrap_or(submission.ticket)
                }
                "unsure" => submission.may_be_stored = true,
                _ => {}
            }
        }
        submission
    }

    /// The address of a form that continues this submission. `quorate-resend` allows the balancer
    /// to send the form to a second instance, and names the parameter that it must add then.
    pub(crate) fn form_action(self) -> String {
        let unsure_param = if self.may_be_stored { "&unsure=1" } else { "" };
        format!(
            "/names?ticket={:032x}&quorate-resend=unsure{unsure_param}",
            self.ticket
        )
    }

    /// The id that is stored with the name, by which a retry recognizes its own entry. It is a hash
    /// of the ticket and the name, because ids are part of the index keys, and must differ even if
    /// a client uses one ticket for two names.
    pub(crate) fn registration_id(self, name: &Name) -> u128 {
        let mut id = [0; 16];
        blake3::Hasher::new()
            .update(&self.ticket.to_be_bytes())
            .update(name.key().as_bytes())
            .finalize_xof()
            .fill(&mut id);
        u128::from_be_bytes(id)
    }
}
