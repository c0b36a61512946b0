//! Starts the balancer and the web apps of a temporary cluster, or finds those of a demo or a
//! Compose project.
//!
//! The configuration determines which servers are expected. It is an error if one of them is not
//! running, so that a cluster with dead web apps is not mistaken for one without web apps.

use std::path::{Path, PathBuf};

use anyhow::Context;
use kv_process::ports;

use super::launcher::{BalancerUrls, ServerLauncher};
use super::server::{Server, ServerRuntime, WebApp};
use super::servers::{FrontendServers, ScalingMethod};
use crate::cluster::compose::{BALANCER_SERVICE, ComposeProject, WEB_SERVICE};
use crate::cluster::demo::Demo;
use crate::cluster::demo_child::{BALANCER_NAME, flag_value};
use crate::cluster::temporary::current_binary;

/// The web apps of a temporary cluster, and of a demo that has any.
const WEB_APP_NAMES: [&str; 2] = ["web1", "web2"];

impl FrontendServers {
    /// Starts servers for the nodes with these client URLs, which are separated by commas.
    pub(crate) fn start(
        binary: PathBuf,
        log_dir: &Path,
        node_urls: &str,
    ) -> anyhow::Result<FrontendServers> {
        let launcher = ServerLauncher {
            binary,
            log_dir: log_dir.to_owned(),
        };
        let (balancer, urls) = launcher.start_balancer(node_urls)?;

        let mut web_apps = Vec::new();
        for name in WEB_APP_NAMES {
            web_apps.push(launcher.start_web_app(name, reserve_port()?, &urls)?);
        }

        let added_web_app_port = reserve_port()?;
        // How a further web app is started during the run.
        let scaling = ScalingMethod::Process(launcher, added_web_app_port);
        FrontendServers::new(balancer, urls, web_apps, scaling)
    }

    pub(crate) fn from_demo(demo: &Demo, log_dir: &Path) -> anyhow::Result<FrontendServers> {
        let child = demo.server(BALANCER_NAME);
        let arguments = child.arguments()?;
        let urls = BalancerUrls {
            client: format!(
                "http://{}",
                required_flag_value(&arguments, "--listen-client")?
            ),
            http: format!(
                "http://{}",
                required_flag_value(&arguments, "--listen-http")?
            ),
            stats: format!(
                "http://{}",
                required_flag_value(&arguments, "--listen-stats")?
            ),
        };
        let balancer = Server::new(BALANCER_NAME, ServerRuntime::Demo(child));

        let mut web_apps = Vec::new();
        // The balancer has this flag only if the demo runs web apps.
        if arguments
            .iter()
            .any(|argument| argument.starts_with("--web-service"))
        {
            for name in WEB_APP_NAMES {
                let child = demo.server(name);
                web_apps.push(WebApp {
                    address: required_flag_value(&child.arguments()?, "--listen")?,
                    server: Server::new(name, ServerRuntime::Demo(child)),
                });
            }
        }

        let launcher = ServerLauncher {
            binary: current_binary()?,
            log_dir: log_dir.to_owned(),
        };
        let added_web_app_port = reserve_port()?;
        let scaling = ScalingMethod::Process(launcher, added_web_app_port);
        FrontendServers::new(balancer, urls, web_apps, scaling)
    }

    /// `None` if the project defines no balancer.
    pub(crate) fn from_compose(
        project: &ComposeProject,
    ) -> anyhow::Result<Option<FrontendServers>> {
        let services = project.services()?;
        if !services.contains(BALANCER_SERVICE) {
            return Ok(None);
        }

        // `running_containers` fails rather than return an empty list.
        let container = project.running_containers(BALANCER_SERVICE)?.remove(0);
        let urls = BalancerUrls::from_container(&container)?;
        let balancer = Server::new(BALANCER_SERVICE, ServerRuntime::Container(container));

        let mut web_apps = Vec::new();
        if services.contains(WEB_SERVICE) {
            for container in project.running_containers(WEB_SERVICE)? {
                web_apps.push(WebApp::from_container(container)?);
            }
        }
        FrontendServers::new(
            balancer,
            urls,
            web_apps,
            ScalingMethod::Compose(project.clone()),
        )
        .map(Some)
    }
}

fn reserve_port() -> anyhow::Result<u16> {
    let count = 1;
    Ok(ports::reserve(count)?)
}

fn required_flag_value(arguments: &[String], flag: &str) -> anyhow::Result<String> {
    flag_value(arguments, flag).with_context(|| format!("a server of the demo runs without {flag}"))
}
