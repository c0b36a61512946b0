//! Tests of command lines, from parsing to the resulting settings.

use clap::Parser;

use super::{Args, member::host_name, settings::Settings};
use crate::{
    cluster::{bootstrap::Bootstrap, membership::autopilot::Policy},
    node::maintenance::{compaction::CompactionPolicy, retention::Retention},
    runtime::urls::Listen,
};

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    args: Args,
}

fn parse_settings(line: &str) -> Result<Settings, Box<dyn std::error::Error>> {
    let words = std::iter::once("kv-node").chain(line.split_whitespace());
    Ok(CommandLine::try_parse_from(words)?.args.into_settings()?)
}

#[test]
fn compatible_with_limits_the_formats() {
    // `words` are the value of `--compatible-with`, followed by any further arguments.
    let store_format = |words: &[&str]| {
        let line = CommandLine::parse_from([&["kv-node", "--compatible-with"], words].concat());
        let settings = line.args.into_settings().map_err(|error| error.to_string());
        settings.map(|settings| settings.formats.store)
    };

    // Release 0.1.1 has store format 3.
    for release in ["0.1.1", "v0.1.1", " 0.1.1\r"] {
        assert_eq!(store_format(&[release]), Ok(3), "{release:?}");
    }
    assert_eq!(
        store_format(&[""]),
        Ok(crate::format::protocol::Formats::NEWEST.store)
    );
    // The flag takes a release, and not the number of a format.
    assert!(
        store_format(&["3"])
            .unwrap_err()
            .contains("--compatible-with")
    );

    let standby = store_format(&["0.1.1", "--standby-of", "file:///"]);
    assert!(standby.unwrap_err().contains("cannot read the log"));
}

#[test]
fn history_is_discarded_when_full_unless_a_flag_says_otherwise() {
    let when_full = Some(CompactionPolicy::WhenFull);
    let revisions = Some(CompactionPolicy::Retention(Retention::Revisions(5)));
    for (line, expected) in [
        ("", when_full),
        ("--called-as-etcd", when_full),
        ("--compact-when-full", when_full),
        ("--auto-compaction-mode revision", when_full),
        ("--compact-when-full=false", None),
        ("--auto-compaction-retention 0", None),
        (
            "--auto-compaction-retention 0 --compact-when-full",
            when_full,
        ),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 5",
            revisions,
        ),
    ] {
        assert_eq!(
            parse_settings(line).unwrap().compaction_policy(),
            expected,
            "{line}"
        );
    }
}

#[test]
fn members_compare_compact_when_full_only_without_a_retention() {
    let compared = |line| {
        let mut flags = parse_settings(line).unwrap().cluster_wide_flags();
        flags.remove("--compact-when-full")
    };

    assert_eq!(compared(""), compared("--compact-when-full"));
    assert_ne!(compared(""), compared("--compact-when-full=false"));
    assert_eq!(compared("--auto-compaction-retention 1h"), None);
}

#[test]
fn the_ipv4_wildcard_includes_ipv6_only_on_request() {
    for (line, is_ipv4_only) in [
        ("", true),
        ("--ipv4-only=false", false),
        ("--advertise-client-urls http://[::1]:2379", false),
        ("--called-as-etcd", false),
        ("--called-as-etcd --ipv4-only", true),
    ] {
        assert_eq!(
            parse_settings(line).unwrap().ipv4_only,
            is_ipv4_only,
            "{line}"
        );
    }
}

#[test]
fn accepts_a_quota_of_any_size() {
    for bytes in [32u64 << 30, 4 << 40] {
        let settings = parse_settings(&format!("--quota-backend-bytes {bytes}")).unwrap();
        assert_eq!(settings.quota_bytes, bytes);
    }
}

#[test]
fn accepts_an_etcd_command_line() {
    let settings = parse_settings(
        "--name n1 --data-dir d --listen-client-urls http://127.0.0.1:12379 \
         --advertise-client-urls http://127.0.0.1:12379 --listen-peer-urls http://127.0.0.1:12380 \
         --initial-advertise-peer-urls http://127.0.0.1:12380 --initial-cluster-token t \
         --initial-cluster n1=http://127.0.0.1:12380,n2=http://127.0.0.1:22380, --initial-cluster-state new",
    )
    .unwrap();

    assert_eq!(
        (settings.name.as_str(), settings.listen_client.as_slice()),
        ("n1", &["127.0.0.1:12379".to_owned().into()][..])
    );
    let Bootstrap::Static {
        members,
        token,
        existing,
    } = settings.bootstrap
    else {
        panic!("static")
    };
    assert_eq!((members.len(), token.as_str(), existing), (2, "t", false));
}

#[test]
fn request_limits_may_be_as_large_as_in_etcd() {
    // Request sizes are capped at 32 MiB, the size of the largest log entry.
    for (bytes, ops, expected) in [
        ("1024", "1", (1024, 1)),
        ("33554432", "65535", (32 << 20, 65_535)),
        ("104857600", "100000", (32 << 20, 100_000)),
        (
            "10737418240",
            "99999999999999999999",
            (32 << 20, usize::MAX),
        ),
    ] {
        let line = format!("--max-request-bytes {bytes} --max-txn-ops {ops}");
        let limits = parse_settings(&line).unwrap().limits;
        assert_eq!((limits.max_request_bytes, limits.max_txn_ops), expected);
    }
}

#[test]
fn accepts_etcd_flags_that_have_no_effect() {
    parse_settings("--bcrypt-cost 12 --enable-v2=false --pre-vote --strict-reconfig-check=true --logger=zap --log-outputs stdout").unwrap();
    parse_settings("--max-wals 3 --cors * --host-whitelist * --wal-dir= --auto-tls=false --experimental-enable-lease-checkpoint")
        .unwrap();
}

#[test]
fn wildcard_address_is_advertised_as_the_host_name() {
    let settings = parse_settings(
        "--listen-client-urls http://0.0.0.0:2379 --join kv-node --bootstrap-expect 3",
    )
    .unwrap();

    assert_eq!(
        settings.client_urls,
        [format!("http://{}:2379", host_name())]
    );
    assert_eq!(
        settings.bootstrap,
        Bootstrap::Dynamic {
            join: vec!["kv-node".into()],
            expect: Some(3)
        }
    );
}

#[test]
fn discovery_srv_selects_dns_bootstrap() {
    let settings = parse_settings("--discovery-srv example.com --discovery-srv-name=blue").unwrap();
    let expected = Bootstrap::Srv {
        domain: "example.com".into(),
        suffix: "blue".into(),
        existing: false,
    };
    assert_eq!(settings.bootstrap, expected);
}

#[test]
fn accepts_http_and_https_urls() {
    let settings = parse_settings(
        "--listen-client-urls http://127.0.0.1:1,https://127.0.0.1:1,https://127.0.0.1:2 --cert-file c --key-file k \
         --listen-peer-urls https://0.0.0.0:3 --peer-cert-file pc --peer-key-file pk --peer-trusted-ca-file ca \
         --peer-client-cert-auth --join kv-node",
    )
    .unwrap();

    let client_urls = [
        "http://127.0.0.1:1",
        "https://127.0.0.1:1",
        "https://127.0.0.1:2",
    ];
    assert_eq!(settings.client_urls, client_urls);
    assert_eq!(settings.listen_client.len(), 2);
    assert_eq!(settings.peer_urls, [format!("https://{}:3", host_name())]);

    assert!(
        settings
            .tls
            .client
            .is_some_and(|files| files.trusted_ca.is_none())
    );
    // `dial` has the files for outgoing connections to other members.
    assert!(
        settings
            .tls
            .dial
            .is_some_and(|files| files.ca.is_some() && files.cert.is_some())
    );

    let Bootstrap::Dynamic { join, .. } = settings.bootstrap else {
        panic!("dynamic")
    };
    assert_eq!(join, ["https://kv-node"]);
}

#[test]
fn accepts_unix_sockets() {
    let socket_and_tcp = parse_settings(
        "--listen-client-urls unix:///run/q.sock,unixs:///run/q.sock,http://127.0.0.1:1 --auto-tls",
    )
    .unwrap();

    let Listen {
        address,
        is_socket,
        http,
        https,
    } = &socket_and_tcp.listen_client[0];
    assert_eq!(
        (address.as_str(), is_socket, http, https),
        ("/run/q.sock", &true, &true, &true)
    );
    assert_eq!(socket_and_tcp.client_urls, ["http://127.0.0.1:1"]);

    // A socket is advertised if there is nothing else: a member without client URLs would count as
    // one that has never started.
    let socket_only = parse_settings("--listen-client-urls unix://localhost:2379").unwrap();
    assert_eq!(socket_only.client_urls, ["unix://localhost:2379"]);
}

/// Reaping is the removal of failed members by autopilot.
#[test]
fn reaping_is_on_by_default_only_with_join_and_zero_disables_it() {
    assert_eq!(
        parse_settings("--join a").unwrap().autopilot,
        Policy::default()
    );

    let static_cluster =
        parse_settings("--name n1 --initial-cluster n1=http://localhost:2380").unwrap();
    assert_eq!(static_cluster.autopilot.reap_after, None);

    let policy = parse_settings("--reap-after 0 --min-voters 1 --max-voters 7")
        .unwrap()
        .autopilot;
    assert_eq!(
        (policy.reap_after, policy.min_voters, policy.max_voters),
        (None, 1, 7)
    );

    let zero_with_unit = parse_settings("--reap-after 0s").unwrap();
    assert_eq!(zero_with_unit.autopilot.reap_after, None);
}

#[test]
fn errors_for_invalid_values_name_the_flag() {
    for (line, expected) in [
        (
            "--listen-client-urls 127.0.0.1:2379",
            "--listen-client-urls",
        ),
        ("--listen-peer-urls http://127.0.0.1", "has no port"),
        (
            "--listen-peer-urls unix:///run/q.sock",
            "members cannot use Unix sockets",
        ),
        (
            "--listen-client-urls unixs://q.sock",
            "unixs://q.sock needs a certificate",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:1",
            "https://127.0.0.1:1 needs a certificate: specify --peer-cert-file and --peer-key-file",
        ),
        (
            "--listen-client-urls https://127.0.0.1:1 --cert-file c",
            "--cert-file needs --key-file",
        ),
        (
            "--listen-client-urls https://127.0.0.1:1 --cert-file c --key-file k --client-cert-auth",
            "--client-cert-auth needs --trusted-ca-file",
        ),
        (
            "--peer-cert-file c --peer-key-file k --peer-cert-allowed-cn n",
            "allowed names requires --peer-trusted-ca-file",
        ),
        (
            "--cert-file c --key-file k --client-crl-file r",
            "--client-crl-file requires --trusted-ca-file",
        ),
        (
            "--peer-cert-file c --peer-key-file k --peer-trusted-ca-file a --peer-cert-allowed-cn n \
             --peer-cert-allowed-hostname h",
            "are mutually exclusive",
        ),
        (
            "--cert-file c --key-file k --trusted-ca-file a --client-cert-allowed-hostname h:1",
            "--client-cert-allowed-hostname: \"h:1\" is not a host name",
        ),
        (
            "--peer-auto-tls --peer-trusted-ca-file a",
            "--peer-auto-tls cannot be combined with --peer-trusted-ca-file",
        ),
        ("--tls-min-version TLS1.1", "expected TLS1.2 or TLS1.3"),
        (
            "--tls-min-version TLS1.3 --tls-max-version TLS1.2",
            "--tls-min-version is newer than --tls-max-version",
        ),
        (
            "--tls-min-version TLS1.3 --cipher-suites TLS_AES_128_GCM_SHA256",
            "only restricts TLS 1.2",
        ),
        (
            "--tls-max-version TLS1.2 --cipher-suites TLS_RSA_WITH_AES_128_CBC_SHA",
            "none of them is supported",
        ),
        (
            "--cipher-suites AES",
            "\"AES\" is not the name of a cipher suite",
        ),
        ("--initial-cluster nonsense", "is not NAME=URL"),
        (
            "--heartbeat-interval 200 --election-timeout 300",
            "--election-timeout 300 is too short",
        ),
        ("--bootstrap-expect 3", "--join"),
        (
            "--auto-compaction-mode revision --auto-compaction-retention all",
            "--auto-compaction-retention \"all\": expected a number of revisions",
        ),
        ("--reap-after 1s", "is too short"),
        (
            "--cors app.example",
            "--cors: \"app.example\" is not an origin",
        ),
        ("--join n1,ftp://n2", "--join"),
        ("--join n1:port", "--join"),
        ("--no-such-flag", "--no-such-flag"),
        ("--force-new-cluster", "quorate recover"),
        (
            "--discovery-srv example.com --initial-cluster a=http://a:1",
            "cannot be combined with --join or --initial-cluster",
        ),
        ("--leader-priority 256", "--leader-priority"),
        ("--proxy=on", "there is no v2 API"),
        ("--pre-vote=maybe", "--pre-vote"),
    ] {
        let error = parse_settings(line).err().expect(line).to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
}
