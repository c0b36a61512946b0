//! Rules that every Compose file follows. These tests start no containers.
//!
//! A `Need` is a prerequisite of a test, and its `how_to_get` says how to provide it. If it is not
//! met, the test is reported as skipped.

use std::path::Path;
use std::process::Command;

use quorate_harness::Execute;
use quorate_needs::Need;
use serde_json::{Value, json};

use super::{ComposeVersion, ROOT, checkout_without_settings};

const PROJECT_DIRS: [&str; 3] = ["", "examples/shop", "examples/library"];

fn compose_config(compose: &[String], dir: &str, flag: &str) -> String {
    let checkout = checkout_without_settings();
    Command::new(&compose[0])
        .args(&compose[1..])
        .args(["config", flag])
        .current_dir(checkout.path().join(dir))
        .env("COMPOSE_PROJECT_NAME", "quorate")
        .run()
        .assert_success()
}

/// This test also reports a machine on which the other tests had to substitute another version of
/// Compose.
#[test]
fn each_compose_accepts_every_file() {
    let need = Need {
        what: "a current Compose and a 2.x",
        how_to_get: "run `scripts/helpers/install-compose` and `scripts/helpers/install-compose 2`",
    };
    let versions =
        [ComposeVersion::Current, ComposeVersion::Version2].map(ComposeVersion::installed_command);
    if !need.is_met(versions.iter().all(Option::is_some)) {
        return;
    }

    // `Legacy` is Compose 1.29, which is tested only if it is installed.
    for compose in versions
        .into_iter()
        .flatten()
        .chain(ComposeVersion::Legacy.installed_command())
    {
        for dir in PROJECT_DIRS {
            let services = compose_config(&compose, dir, "--services");
            assert!(
                services.contains("balancer"),
                "{compose:?} in {dir:?}: {services}"
            );
        }
    }
}

#[test]
fn the_main_files_omit_the_pull_policy_that_swarm_rejects() {
    for dir in PROJECT_DIRS {
        let file =
            std::fs::read_to_string(Path::new(ROOT).join(dir).join("docker-compose.yml")).unwrap();
        assert!(!file.contains("pull_policy:"), "{dir}");
    }
}

#[test]
fn services_share_one_build_and_are_otherwise_independent() {
    let need = Need {
        what: "Compose 2 or later",
        how_to_get: "install Docker's Compose plugin, or run scripts/helpers/install-compose",
    };
    let compose = ComposeVersion::Current.installed_command();
    if !need.is_met(compose.is_some()) {
        return;
    }
    let compose = compose.unwrap();

    for dir in PROJECT_DIRS {
        let project: Value =
            serde_json::from_str(&compose_config(&compose, dir, "--format=json")).unwrap();
        let mut services = project["services"].as_object().unwrap().clone();
        // The service named `image` pulls or builds the image that all the others use.
        let image = services.remove("image").unwrap();
        assert!(image["build"].is_object());
        assert!(
            image["pull_policy"].is_null(),
            "a published image must be pulled"
        );

        for (name, service) in services {
            println!("checking {name} in {dir:?}");
            check_service(&service);
        }
    }
}

fn check_service(service: &Value) {
    assert!(
        service["build"].is_null(),
        "concurrent builds of one image collide"
    );
    assert_eq!(service["pull_policy"], "never");
    assert!(
        service["logging"]["options"]["max-size"].is_string(),
        "the log would fill the disk"
    );

    // Scaling a service resets those that it depends on to their configured number of replicas.
    let dependencies: Vec<&String> = service["depends_on"].as_object().unwrap().keys().collect();
    assert!(
        dependencies == ["image"] || dependencies == ["setup"],
        "scaling would reset {dependencies:?}"
    );

    if service["deploy"]["replicas"].is_number() {
        assert_eq!(
            service["deploy"]["mode"], "replicated",
            "podman-compose would start one"
        );
    }

    // Temporary files can be as large as a backup, which is too much for a tmpfs.
    if service["read_only"] == true {
        let mounts = service["volumes"].as_array().unwrap();
        let tmp = mounts.iter().find(|mount| mount["target"] == "/tmp");
        assert_eq!(tmp.map(|mount| &mount["type"]), Some(&json!("volume")));
    }
}
