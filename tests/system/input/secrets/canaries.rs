//! Passes known secrets to every command that reads one, mostly in ways that make the command fail,
//! and checks that no output contains them.

use base64::{Engine, prelude::BASE64_STANDARD};
use quorate_harness::{eventually, reserve_ports};

use super::{Shell, balancer_flags, member_flags};

const PASSWORD: &str = "cAnary7Qx2Lm9Zt4Vb";
/// The number of bytes of a secret that count as a leak.
const PIECE_BYTES: usize = 9;

/// Searches for pieces of secrets.
struct LeakDetector {
    /// Each piece in each encoding, normalized.
    pieces: Vec<String>,
}

impl LeakDetector {
    /// Searches for `PASSWORD`, and for the private key in a PEM file, both as text and as bytes.
    fn from_key(key: &[u8]) -> LeakDetector {
        let key = std::str::from_utf8(key).unwrap();
        let base64: String = key.lines().filter(|line| !line.starts_with('-')).collect();
        let der = BASE64_STANDARD.decode(&base64).unwrap();

        // In PKCS#8 for P-256, bytes 36..68 are the private scalar, and characters 48..90 of the
        // base64 text encode it.
        let secrets = [
            PASSWORD.as_bytes(),
            &base64.as_bytes()[48..90],
            &der[36..68],
        ];
        let pieces = secrets
            .into_iter()
            .flat_map(|secret| secret.windows(PIECE_BYTES));
        LeakDetector {
            pieces: pieces.flat_map(encodings).collect(),
        }
    }

    #[track_caller]
    fn assert_no_leak(&self, context: &str, output: &str) {
        let normalized = normalize(output);
        let found = self.pieces.iter().find(|piece| normalized.contains(*piece));
        assert_eq!(found, None, "{context}:\n{output}");
    }
}

/// Bytes as text, decimal numbers, hexadecimal digits and base64.
fn encodings(bytes: &[u8]) -> [String; 4] {
    [
        String::from_utf8_lossy(bytes).into_owned(),
        bytes.iter().map(u8::to_string).collect(),
        bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
        BASE64_STANDARD.encode(bytes),
    ]
    .map(|text| normalize(&text))
}

/// Converts `text` to lower case, and removes line breaks and the separators of byte dumps.
fn normalize(text: &str) -> String {
    text.replace("\\n", "")
        .replace("0x", "")
        .replace([' ', ',', ':', '\n'], "")
        .to_lowercase()
}

/// Returns a shell whose directory has the files `cert` and `key`, and a detector for that key.
fn setup_with_key() -> (Shell, LeakDetector) {
    let shell = Shell::new();
    shell
        .run("quorate certs .; cp server-key.pem key; cp server.pem cert")
        .unwrap();
    let detector = LeakDetector::from_key(&shell.read("key"));
    (shell, detector)
}

/// Runs commands and checks their output for secrets. All but the help commands must fail.
fn assert_commands_leak_nothing(shell: &Shell, detector: &LeakDetector, commands: &[String]) {
    for command in commands {
        let outcome = shell.run(&format!(
            "export RUST_LOG=debug QUORATE_LOG_LEVEL=debug; timeout 60 env {command}"
        ));
        assert_eq!(
            outcome.is_ok(),
            command.ends_with("--help") || command.ends_with("help options"),
            "{command}: {outcome:?}"
        );

        let output = outcome.unwrap_or_else(|output| output);
        assert!(!output.is_empty(), "{command}");
        detector.assert_no_leak(command, &output);
    }
}

/// Scripts that print `key` in a form that cannot be used.
const CORRUPT_KEY_SCRIPTS: [&str; 6] = [
    "tr -d '\\n' < key | sed 's/-----END.*//'",
    "sed 's/-----$/----/' key | tr -d '\\n'",
    "sed '3s/^/!/' key",
    "sed 4d key",
    "base64 key",
    "openssl pkey -in key -outform DER | head -c 100",
];

#[test]
fn detector_finds_a_key_in_every_encoding() {
    let (shell, detector) = setup_with_key();
    for print in [
        "cat key",
        "base64 key",
        "od -An -tu1 key",
        "openssl pkey -in key -text -noout",
    ] {
        let output = normalize(&shell.run(print).unwrap());
        assert!(
            detector.pieces.iter().any(|piece| output.contains(piece)),
            "{print}"
        );
    }
}

#[test]
fn a_damaged_key_is_not_shown() {
    let (shell, detector) = setup_with_key();
    let port = reserve_ports(3);
    let node = format!("quorate node {}", member_flags("http", port));
    let url = format!("https://127.0.0.1:{port}");
    let commands = [
        format!("{node} --cert-file cert --key-file bad"),
        format!("{node} --cert-file bad --key-file key"),
        format!("{node} --peer-cert-file cert --peer-key-file bad --log-format json"),
        format!(
            "{node} --cert-file cert --key-file key --trusted-ca-file client-ca.pem --client-crl-file bad"
        ),
        format!("{node} --auth-token jwt,sign-method=ES256,priv-key=bad"),
        format!("{node} --auth-token jwt,sign-method=ES256,pub-key=bad"),
        format!(
            "quorate balancer {} --seed {url} --cert-file cert --key-file bad",
            balancer_flags(port)
        ),
        format!(
            "quorate web --listen 127.0.0.1:{port} --endpoints {url} --cacert cert --cert cert --key bad"
        ),
        format!("quorate get k --endpoints {url} --cacert cert --cert cert --key bad"),
        format!("quorate health {url} --cacert bad"),
        "quorate certs .".to_owned(),
    ];

    for corrupt_script in CORRUPT_KEY_SCRIPTS {
        shell
            .run(&format!(
                "({corrupt_script}) > bad; cp bad client-ca-key.pem"
            ))
            .unwrap();
        assert_commands_leak_nothing(&shell, &detector, &commands);
    }
}

#[tokio::test]
async fn a_damaged_key_is_not_shown_when_it_is_reloaded() {
    let (shell, detector) = setup_with_key();
    let flags = "--cert-file cert --key-file server-key.pem --log-level debug";
    let (node, port) = shell.start_member("quorate node", "https", flags);
    let probe = format!("quorate health https://127.0.0.1:{port}/livez --cacert client-ca.pem");
    shell.run_until_success(&probe).await;

    for (previous_warnings, corrupt_script) in CORRUPT_KEY_SCRIPTS[..3].iter().enumerate() {
        shell
            .run(&format!("({corrupt_script}) > bad; mv bad server-key.pem"))
            .unwrap();
        eventually("a warning", || async {
            shell.run(&probe)?;
            let warnings = node.log().matches("keeping the old ones").count();
            if warnings > previous_warnings {
                Ok(())
            } else {
                Err(node.log_tail())
            }
        })
        .await;
    }

    detector.assert_no_leak("the log", &node.log());
}

#[test]
fn a_secret_in_the_place_of_a_path_is_not_shown() {
    let (shell, detector) = setup_with_key();
    let port = reserve_ports(3);
    let node = format!("quorate node {}", member_flags("http", port));
    let client =
        format!("quorate get k --endpoints https://127.0.0.1:{port} --cacert cert --cert cert");

    for key in [
        "\"$(cat key)\"",
        "\"$(base64 key)\"",
        "\"$(grep -v ^- key)\"",
        "\"$(cat cert key)\"",
    ] {
        let commands = [
            format!("QUORATE_KEY_FILE={key} {node} --cert-file cert"),
            format!("ETCDCTL_KEY={key} {client}"),
            format!("{node} --auth-token jwt,sign-method=ES256,priv-key={key}"),
            format!("{node} --cert-file cert --key-file {key}"),
            format!("{client} --key {key}"),
            format!("QUORATE_KEY_FILE={key} quorate balancer --help"),
            format!("ETCDCTL_KEY={key} quorate help options"),
        ];
        assert_commands_leak_nothing(&shell, &detector, &commands);
    }

    let auth_token_prefixes = [
        "",
        "jwt,",
        "jwt,sign-method=",
        "jwt,sign-method=HS256,priv-key=",
        "jwt,secret=",
        "jwt,ttl=",
    ];
    assert_commands_leak_nothing(
        &shell,
        &detector,
        &auth_token_prefixes.map(|prefix| format!("{node} --auth-token {prefix}{PASSWORD}")),
    );
}

#[test]
fn a_password_is_not_shown() {
    let (shell, detector) = setup_with_key();
    // One password is not UTF-8, and the other is too long. The errors must not quote them.
    shell.write("latin1", [PASSWORD.as_bytes(), b"\xe9"].concat());
    shell.write("long", PASSWORD.repeat(200_000));
    let port = reserve_ports(3);
    let endpoint = format!("--endpoints 127.0.0.1:{port}");
    let web = format!("quorate web --listen 127.0.0.1:{port} {endpoint}");

    let variables = [
        "QUORATE_USER",
        "QUORATE_PASSWORD",
        "QUORATE_AUTH_TOKEN",
        "ETCDCTL_USER",
        "ETCDCTL_PASSWORD",
    ];
    let variables = variables
        .map(|variable| format!("{variable}={PASSWORD}"))
        .join(" ");
    let help_commands = [
        "node --help",
        "balancer --help",
        "web --help",
        "demo --help",
        "help options",
    ]
    .map(|command| format!("{variables} quorate {command}"));
    assert_commands_leak_nothing(&shell, &detector, &help_commands);

    let commands = [
        format!("{web} --user a:{PASSWORD} --password-file /dev/null"),
        format!("{web} --user a --password-file latin1"),
        format!("{web} --user a --password-file long"),
        format!("quorate user add a --interactive=false {endpoint} < latin1"),
        format!("quorate user add a --interactive=false {endpoint} < long"),
        format!(
            "quorate get k {endpoint} --user a:{PASSWORD} --dial-timeout 100ms --command-timeout 100ms"
        ),
    ];
    assert_commands_leak_nothing(&shell, &detector, &commands);
}

#[test]
fn a_broken_configuration_file_is_not_quoted() {
    let (shell, detector) = setup_with_key();
    let key = String::from_utf8(shell.read("key")).unwrap();
    let files = [
        format!("discovery-password: \"{PASSWORD}\n"),
        format!("discovery-password: *{PASSWORD}\n"),
        format!("discovery-password: !!int {PASSWORD}\n"),
        format!("auth-token: {{secret: {PASSWORD}}}\n"),
        format!("snapshot-count: {PASSWORD}\n"),
        format!("client-transport-security:\n  key-file: {key}"),
        key,
    ];

    let commands = files.iter().enumerate().map(|(index, text)| {
        shell.write(&format!("file{index}"), text);
        format!("quorate node --config-file file{index}")
    });
    assert_commands_leak_nothing(&shell, &detector, &commands.collect::<Vec<_>>());
}

#[test]
fn a_password_in_a_url_is_not_shown() {
    let (shell, detector) = setup_with_key();
    let port = reserve_ports(3);
    let url = format!("http://me:{PASSWORD}@127.0.0.1:{port}");
    let node = format!("quorate node {}", member_flags("http", port));
    let commands = [
        format!("quorate get k --endpoints {url}"),
        format!("ETCDCTL_ENDPOINTS={url} quorate help options"),
        format!("quorate health {url}"),
        format!("quorate web --listen 127.0.0.1:{port} --endpoints {url}"),
        format!("quorate balancer {} --seed {url}", balancer_flags(port)),
        format!("{node} --listen-metrics-urls {url}"),
        format!(
            "quorate node --data-dir data --listen-peer-urls http://127.0.0.1:{port} --listen-client-urls me:{PASSWORD}@127.0.0.1:{port}"
        ),
        format!("OTEL_EXPORTER_OTLP_ENDPOINT={url} {node} --cert-file missing --key-file key"),
    ];

    assert_commands_leak_nothing(&shell, &detector, &commands);
}

#[tokio::test]
async fn logins_leave_no_password_in_logs_and_pages() {
    let (shell, detector) = setup_with_key();
    let (node, port) = shell.start_member("quorate node", "http", "--log-level debug");
    let url = format!("http://127.0.0.1:{port}");
    shell
        .run_until_success(&format!("quorate health {url}/readyz"))
        .await;

    let client = format!("RUST_LOG=debug quorate --endpoints {url} --command-timeout 60s");
    let mut output = shell
        .run(&format!(
            "{client} user add root:{PASSWORD}; {client} user grant-role root root; {client} auth enable"
        ))
        .unwrap();

    for user in [
        format!("root:{PASSWORD}x"),
        format!("root:{PASSWORD} --password x"),
    ] {
        output += &shell
            .run(&format!("{client} get k --user {user}"))
            .unwrap_err();
    }

    let balancer_port = reserve_ports(3);
    let flags = format!("--seed {url} --user root:{PASSWORD} --log-level debug");
    let balancer = shell.start(
        "balancer",
        &format!("quorate balancer {} {flags}", balancer_flags(balancer_port)),
    );
    output += &shell
        .run_until_success(&format!(
            "quorate put k v --endpoints 127.0.0.1:{balancer_port} --user root:{PASSWORD}"
        ))
        .await;

    let stats = format!("http://127.0.0.1:{}", balancer_port + 2);
    let pages =
        format!("curl -sS --noproxy '*' {stats}/ {stats}/metrics {url}/metrics {url}/v1/cluster");
    output += &shell.run(&pages).unwrap();

    detector.assert_no_leak("logins", &(output + &node.log() + &balancer.log()));
}
