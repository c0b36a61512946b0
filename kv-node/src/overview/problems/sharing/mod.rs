//! Findings about applications that use up a shared resource.
//!
//! They are warnings and blame no member, because the cluster still serves other applications.

mod audience;
mod full_store;
mod leases;
mod quotas;
mod rejections;

use super::finding::{Code, Finding};
use crate::overview::{attribution::Attribution, messages::StateResponse};

pub(in crate::overview) use audience::Audience;

pub(in crate::overview) struct SharedResourceInput<'a> {
    /// The usage of the store by key prefix and by client.
    pub attribution: &'a Attribution,
    /// The name and the response of each member that has just responded.
    pub responses: Vec<(&'a str, &'a StateResponse)>,
    pub is_standby: bool,
}

impl SharedResourceInput<'_> {
    /// Adds the cause to the findings about a full store, and appends those about applications.
    /// `audience` decides whether they may contain names, which only root may see.
    pub(in crate::overview) fn extend_findings(
        &self,
        findings: &mut Vec<Finding>,
        audience: Audience,
    ) {
        for finding in findings.iter_mut().filter(|finding| is_full_store(finding)) {
            full_store::add_cause(finding, self.attribution, audience);
        }

        // A standby would reject the remedies, and its source has the same findings.
        if !self.is_standby {
            findings.extend(quotas::diagnose(self.attribution, audience));
            findings.extend(leases::diagnose(self.attribution, audience));
        }
        findings.extend(rejections::diagnose(&self.responses, audience));
    }
}

/// Whether the keys must be scanned to find the cause of a finding. For a full store, and for a
/// prefix quota that is limited by size, only a scan can tell current data from history.
pub(in crate::overview) fn needs_key_sizes(
    findings: &[Finding],
    attribution: &Attribution,
) -> bool {
    findings.iter().any(is_full_store)
        || quotas::nearly_full_quotas(attribution).any(|quota| !quota.is_limited_by_keys())
}

fn is_full_store(finding: &Finding) -> bool {
    matches!(finding.code, Code::QuotaFull | Code::QuotaFillsUp)
}
