//! Rules that every Compose file follows. These tests start no containers.

use std::path::Path;
use std::process::Command;

use quorate_harness::Execute;
use quorate_needs::Need;
use serde_json::{Value, json};

use super::{Compose, ROOT};

const FOLDERS: [&str; 3] = ["", "examples/shop", "examples/library"];

fn config(compose: &[String], folder: &str, flag: &str) -> String {
    Command::new(&compose[0])
        .args(&compose[1..])
        .args(["config", flag])
        .current_dir(Path::new(ROOT).join(folder))
        .run()
        .assert_success()
}

/// This test also reports a machine on which the other tests had to substitute another version of
/// Compose.
#[test]
fn each_compose_accepts_every_file() {
    let need = Need {
        what: "a current Compose and a 2.x",
        cure: "run `scripts/compose` and `scripts/compose 2`",
    };
    let versions = [Compose::Current, Compose::Version2].map(Compose::installed);
    if !need.is_met(versions.iter().all(Option::is_some)) {
        return;
    }

    for compose in versions
        .into_iter()
        .flatten()
        .chain(Compose::Legacy.installed())
    {
        for folder in FOLDERS {
            let services = config(&compose, folder, "--services");
            assert!(
                services.contains("balancer"),
                "{compose:?} in {folder:?}: {services}"
            );
        }
    }
}

#[test]
fn the_main_files_omit_the_pull_policy_that_swarm_rejects() {
    for folder in FOLDERS {
        let file = std::fs::read_to_string(Path::new(ROOT).join(folder).join("docker-compose.yml"))
            .unwrap();
        assert!(!file.contains("pull_policy:"), "{folder}");
    }
}

#[test]
fn services_share_one_build_and_are_otherwise_independent() {
    let need = Need {
        what: "Compose 2 or later",
        cure: "install Docker's Compose plugin, or run scripts/compose",
    };
    let compose = Compose::Current.installed();
    if !need.is_met(compose.is_some()) {
        return;
    }
    let compose = compose.unwrap();

    for folder in FOLDERS {
        let project: Value =
            serde_json::from_str(&config(&compose, folder, "--format=json")).unwrap();
        let mut services = project["services"].as_object().unwrap().clone();
        let image = services.remove("image").unwrap();
        assert!(image["build"].is_object());
        assert!(
            image["pull_policy"].is_null(),
            "a published image must be pulled"
        );

        for (name, service) in services {
            println!("checking {name} in {folder:?}");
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

    if service["read_only"] == true {
        let mounts = service["volumes"].as_array().unwrap();
        let tmp = mounts.iter().find(|mount| mount["target"] == "/tmp");
        assert_eq!(tmp.map(|mount| &mount["type"]), Some(&json!("volume")));
    }
}
