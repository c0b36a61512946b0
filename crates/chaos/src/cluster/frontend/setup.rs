//! Starts the balancer and the web apps of a temporary cluster, or finds those of a demo or a
//! Compose project.
//!
//! The configuration decides which servers there must be. One that is not running is an error, so
//! that a dead form cannot pass for a cluster without a form.

use std::path::{Path, PathBuf};

use anyhow::Context;
use kv_process::ports;

use super::launcher::{Launcher, Urls};
use super::server::{Runner, Server, WebApp};
use super::servers::{Scaling, Servers};
use crate::cluster::compose::{BALANCER_SERVICE, Project, WEB_SERVICE};
use crate::cluster::demo::Demo;
use crate::cluster::demo_child::{BALANCER, flag_value};
use crate::cluster::own::this_program;

/// The web apps of a temporary cluster, and of a demo that has any.
const WEB_APPS: [&str; 2] = ["web1", "web2"];

impl Servers {
    /// Starts servers for the nodes with these client URLs, which are separated by commas.
    pub(crate) fn start(binary: PathBuf, log_dir: &Path, seeds: &str) -> anyhow::Result<Servers> {
        let launcher = Launcher {
            binary,
            log_dir: log_dir.to_owned(),
        };
        let (balancer, urls) = launcher.balancer(seeds)?;

        let mut web_apps = Vec::new();
        for name in WEB_APPS {
            web_apps.push(launcher.web_app(name, ports::reserve(1)?, &urls)?);
        }
        Servers::new(
            balancer,
            urls,
            web_apps,
            Scaling::Process(launcher, ports::reserve(1)?),
        )
    }

    pub(crate) fn of_demo(demo: &Demo, log_dir: &Path) -> anyhow::Result<Servers> {
        let child = demo.server(BALANCER);
        let arguments = child.arguments()?;
        let urls = Urls {
            client: format!("http://{}", required(&arguments, "--listen-client")?),
            http: format!("http://{}", required(&arguments, "--listen-http")?),
            stats: format!("http://{}", required(&arguments, "--listen-stats")?),
        };
        let balancer = Server::new(BALANCER, Runner::Demo(child));

        let mut web_apps = Vec::new();
        if arguments
            .iter()
            .any(|argument| argument.starts_with("--web-service"))
        {
            for name in WEB_APPS {
                let child = demo.server(name);
                web_apps.push(WebApp {
                    address: required(&child.arguments()?, "--listen")?,
                    server: Server::new(name, Runner::Demo(child)),
                });
            }
        }

        let launcher = Launcher {
            binary: this_program()?,
            log_dir: log_dir.to_owned(),
        };
        Servers::new(
            balancer,
            urls,
            web_apps,
            Scaling::Process(launcher, ports::reserve(1)?),
        )
    }

    /// `None` if the project defines no balancer.
    pub(crate) fn of_compose(project: &Project) -> anyhow::Result<Option<Servers>> {
        let services = project.services()?;
        if !services.contains(BALANCER_SERVICE) {
            return Ok(None);
        }

        let container = project.all_running(BALANCER_SERVICE)?.remove(0);
        let urls = Urls::of(&container)?;
        let balancer = Server::new(BALANCER_SERVICE, Runner::Container(container));

        let mut web_apps = Vec::new();
        if services.contains(WEB_SERVICE) {
            for container in project.all_running(WEB_SERVICE)? {
                web_apps.push(WebApp::in_container(container)?);
            }
        }
        Servers::new(balancer, urls, web_apps, Scaling::Compose(project.clone())).map(Some)
    }
}

fn required(arguments: &[String], flag: &str) -> anyhow::Result<String> {
    flag_value(arguments, flag).with_context(|| format!("a server of the demo runs without {flag}"))
}
