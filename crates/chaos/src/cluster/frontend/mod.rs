//! The servers in front of a cluster's nodes: the balancer and the web apps.
//!
//! The web apps serve a form for registering names. Visitors are simulated users of that form.

mod faults;
mod launcher;
mod probe;
mod server;
mod servers;
mod setup;

pub(crate) use servers::FrontendServers;

/// Where clients and visitors reach the balancer. The URLs stay the same during a run.
#[derive(Debug, Clone)]
pub(crate) struct FrontendUrls {
    /// The URL for clients of the store, if there is a balancer.
    pub(crate) client_url: Option<String>,
    /// The URL of the form, if there are web apps as well.
    pub(crate) form_url: Option<String>,
    /// Why there is no form.
    pub(crate) no_form_reason: Option<String>,
}

impl FrontendUrls {
    /// No URLs, for a run without a balancer. `reason` says why there is none.
    pub(super) fn absent(reason: &str) -> FrontendUrls {
        FrontendUrls {
            client_url: None,
            form_url: None,
            no_form_reason: Some(reason.to_owned()),
        }
    }

    pub(super) fn from_servers(servers: &FrontendServers) -> FrontendUrls {
        let has_form = !servers.web_apps.is_empty();
        FrontendUrls {
            client_url: Some(servers.urls.client.clone()),
            form_url: has_form.then(|| servers.urls.http.clone()),
            no_form_reason: (!has_form).then(|| "the cluster has no web apps".to_owned()),
        }
    }
}
