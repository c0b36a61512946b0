//! Tests of issuing and renewing certificates, and of the printed flags.

use clap::{Arg, Args as _, Command};

use std::fs;
use std::time::{Duration, SystemTime};

use super::{files::key_path, *};

#[test]
fn invalid_hosts_and_users_are_rejected() {
    for good in [
        "a",
        "kv.example.com",
        "10.0.0.1",
        "::1",
        "*.kv-node.quorate.svc",
    ] {
        assert_eq!(parse_host(good).as_deref(), Ok(good));
    }

    for bad in [
        "",
        "a:2379",
        "https://a",
        "*",
        "*.kv-node",
        "a b",
        "*.*.example.com",
    ] {
        assert!(parse_host(bad).is_err(), "{bad:?}");
    }

    assert!(
        parse_user("alice").is_ok() && parse_user("").is_err() && parse_user("../alice").is_err()
    );
}

#[test]
fn the_certificates_of_all_users_are_renewed() {
    let dir = tempfile::tempdir().unwrap();
    Certs::generate(dir.path(), &[], &["alice".to_owned()]).unwrap();
    let cert = cert_path(dir.path(), "user-alice");
    let first = fs::read(&cert).unwrap();

    Certs::generate(dir.path(), &[], &[]).unwrap();

    assert_ne!(fs::read(&cert).unwrap(), first);
    assert_eq!(list_users(dir.path()).unwrap().len(), 2, "alice and root");
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Runs the command, and returns the certificates of which it has replaced any file.
fn generate_and_list_replaced(dir: &Path, hosts: &str, users: &str) -> Vec<String> {
    let paths = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let before: Vec<_> = paths.map(|path| (fs::read(&path).unwrap(), path)).collect();
    Certs::generate(dir, &words(hosts), &words(users)).unwrap();

    let mut names = BTreeSet::new();
    for (contents, path) in before {
        if fs::read(&path).unwrap() != contents {
            names.insert(
                path.file_stem()
                    .unwrap()
                    .to_string_lossy()
                    .replace("-key", ""),
            );
        }
    }
    // The ledger records every new certificate.
    names.remove("ledger");
    names.into_iter().collect()
}

#[test]
fn a_certificate_for_a_user_replaces_no_other_files() {
    const ALL: &str = "client peer server user-alice user-root";
    for (hosts, users, expected) in [
        ("", "bob", ""),
        ("", "alice", "user-alice"),
        ("a", "bob", ""),
        ("b", "bob", "peer server"),
        ("a", "alice", ALL),
        ("a", "", ALL),
    ] {
        let dir = tempfile::tempdir().unwrap();
        Certs::generate(dir.path(), &words("a"), &words("alice")).unwrap();

        assert_eq!(
            generate_and_list_replaced(dir.path(), hosts, users),
            words(expected),
            "{hosts:?} {users:?}"
        );
        assert_eq!(dir.path().join("user-bob.p12").exists(), users == "bob");
    }
}

#[test]
fn a_new_ca_renews_all_certificates() {
    let dir = tempfile::tempdir().unwrap();
    Certs::generate(dir.path(), &[], &[]).unwrap();
    for name in ["client-ca.pem", "client-ca-key.pem"] {
        fs::remove_file(dir.path().join(name)).unwrap();
    }

    assert_eq!(
        generate_and_list_replaced(dir.path(), "", "bob"),
        words("client client-crl peer server user-root")
    );
}

#[test]
fn a_ca_that_shortens_certificates_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = (SystemTime::now() + Duration::from_secs(10 * 24 * 3600)).into();
    let ca = params.self_signed(&key).unwrap();
    fs::write(cert_path(dir.path(), PEER_CA), ca.pem()).unwrap();
    fs::write(key_path(dir.path(), PEER_CA), key.serialize_pem()).unwrap();

    let certs = Certs::generate(dir.path(), &[], &[]).unwrap();

    let notices = certs.notices.join("\n");
    let expected = format!("peer-ca.pem expires on {}", params.not_after.date());
    assert!(
        notices.contains(&expected) && !notices.contains("client-ca.pem expires"),
        "{notices}"
    );
}

#[test]
fn a_user_cannot_be_named_after_the_key_of_another() {
    let error = merge_users(&[], &words("root-key")).unwrap_err();
    assert!(error.to_string().contains("user-root-key.pem"), "{error}");
}

#[test]
fn a_file_that_cannot_be_written_leaves_all_others_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    Certs::generate(dir.path(), &[], &[]).unwrap();
    // A directory takes the place of the temporary file for this certificate.
    fs::create_dir(dir.path().join("user-root.pem.new")).unwrap();
    let contents = || -> BTreeSet<_> {
        let paths = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths.map(|path| (fs::read(&path).ok(), path)).collect()
    };
    let before = contents();

    Certs::generate(dir.path(), &[], &[]).unwrap_err();

    assert_eq!(contents(), before);
}

#[test]
fn a_ca_without_its_key_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    Certs::generate(dir.path(), &[], &[]).unwrap();
    let cert = cert_path(dir.path(), "peer-ca");
    let key = key_path(dir.path(), "peer-ca");
    let ca = fs::read(&cert).unwrap();

    fs::rename(key_path(dir.path(), "client-ca"), &key).unwrap();
    let error_text = || format!("{:#}", Certs::generate(dir.path(), &[], &[]).unwrap_err());
    assert!(
        error_text().contains("cannot read") && error_text().contains("client-ca-key.pem"),
        "{}",
        error_text()
    );

    fs::copy(&key, key_path(dir.path(), "client-ca")).unwrap();
    let mismatch = error_text();
    assert!(
        mismatch.contains("peer-ca-key.pem is not the key of"),
        "{mismatch}"
    );

    assert_eq!(fs::read(&cert).unwrap(), ca);
}

/// The manifests set the environment variable of each flag that `quorate certs` prints, and
/// contain no unknown variable.
#[test]
fn kubernetes_manifests_set_the_printed_flags() {
    let tls_overlay = include_str!("../../deploy/kubernetes/tls/kustomization.yaml");
    let programs = [
        (
            kv_node::cli::Args::augment_args(Command::new("node")),
            NODE_FLAGS,
        ),
        (
            loadbalancer::Args::augment_args(Command::new("balancer")),
            BALANCER_FLAGS,
        ),
        (webapp::Args::augment_args(Command::new("web")), WEB_FLAGS),
    ];
    let variable_of = |arg: &Arg| Some(arg.get_env()?.to_str()?.to_owned());

    // The overlay has one patch for each program, in the same order as `programs`.
    for ((program, flags), patch) in programs.iter().zip(tls_overlay.split("- target:").skip(1)) {
        for (flag, file) in *flags {
            let arg = program
                .get_arguments()
                .find(|arg| arg.get_long() == flag.strip_prefix("--"));
            let value = if file.is_empty() {
                "\"true\"".to_owned()
            } else {
                format!("/certs/{file}")
            };
            let line = format!(
                "{{name: {}, value: {value}}}",
                arg.and_then(variable_of).unwrap()
            );
            assert!(patch.contains(&line), "{line}");
        }
    }

    let supported_variables: Vec<String> = programs
        .iter()
        .flat_map(|(program, _)| program.get_arguments().filter_map(variable_of))
        .collect();
    let manifests = [
        tls_overlay,
        include_str!("../../deploy/kubernetes/base/kv-node.yaml"),
        include_str!("../../deploy/kubernetes/front/loadbalancer.yaml"),
        include_str!("../../deploy/kubernetes/front/webapp.yaml"),
        include_str!("../../deploy/kubernetes/single/kustomization.yaml"),
    ];
    for rest in manifests.iter().flat_map(|text| text.split("{name: ")) {
        let name = rest.split(',').next().unwrap_or_default();
        assert!(
            !name.starts_with("QUORATE_")
                || supported_variables
                    .iter()
                    .any(|supported| supported == name),
            "{name}"
        );
    }
}

#[test]
fn a_long_command_is_broken_before_flags() {
    let words = [
        "quorate node",
        "--cert-file",
        "a file",
        "--client-cert-auth",
    ]
    .map(str::to_owned);
    assert_eq!(
        wrap_command(&words),
        "  quorate node --cert-file 'a file' --client-cert-auth"
    );

    let mut long = words.to_vec();
    long.extend(["--key-file".to_owned(), "k".repeat(80)]);
    assert!(
        wrap_command(&long).contains("auth \\\n    --key-file kkk"),
        "{}",
        wrap_command(&long)
    );
}
