//! Refuses settings with which the balancer would protect less than they suggest.

use std::net::IpAddr;

use super::args::Args;
use crate::balancer::{StartError, is_exposed};
use crate::config::Settings;

/// Whether the balancer presents a certificate to storage nodes.
pub(super) fn has_node_certificate(args: &Args) -> bool {
    args.tls.backend_cert.is_some() && args.seed.iter().any(|seed| seed.tls)
}

/// Fails if other machines can use the store without a certificate. Nodes that require one cannot
/// notice that, because they see the balancer's.
pub(super) fn ensure_no_anonymous_clients(settings: &Settings) -> Result<(), StartError> {
    match &settings.nodes {
        Some(nodes) if is_exposed(nodes.listen, nodes.tls.as_ref()) => {
            Err(StartError::AnonymousClients { addr: nodes.listen })
        }
        _ => Ok(()),
    }
}

/// Fails if a variable asks for a protection that the site lacks, because only docker-compose.yml
/// turns it into flags. A site on the loopback interface is exempt, so that the demo runs in a
/// terminal with the settings of Compose.
pub(super) fn ensure_no_ignored_protection(
    settings: &Settings,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<(), StartError> {
    let Some(site) = &settings.web else {
        return Ok(());
    };
    let ip = site.listen.ip().to_canonical();
    if ip.is_loopback() {
        return Ok(());
    }

    let value = |name| variable(name).filter(|value| !value.is_empty());
    let has_limits = settings.requests_per_client.is_some();
    let (variable, flags) = if value("QUORATE_PUBLISH").is_some() && !has_limits {
        ("QUORATE_PUBLISH", "--public and --listen-http")
    } else if value("QUORATE_SITE_CERTS").is_some() && site.tls.is_none() {
        ("QUORATE_SITE_CERTS", "--site-cert-file and --site-key-file")
    } else if value("QUORATE_BIND").is_some_and(|bind| excludes(&bind, ip)) && !has_limits {
        ("QUORATE_BIND", "--listen-http")
    } else {
        return Ok(());
    };
    Err(StartError::ComposeVariable { variable, flags })
}

/// Whether a port that is bound to the address `bind` is closed at `ip`.
fn excludes(bind: &str, ip: IpAddr) -> bool {
    let bind = bind.trim_matches(['[', ']']).parse::<IpAddr>();
    !bind.is_ok_and(|bind| bind == ip || bind.is_unspecified())
}
