//! Certificate and key files in unusual layouts are loaded, or rejected with the cause.

use base64::{Engine, prelude::BASE64_STANDARD};
use kv_tls::pem;
use quorate_harness::reserve_ports;

use super::{
    Shell, balancer_flags, encode_utf16le,
    issuing::{CertForm, CertSubject, encode_pem},
    member_flags,
};

/// Variants of `text` as editors save it in UTF-8.
fn utf8_layouts(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let texts = [
        ("clean", text.to_owned()),
        ("byte order mark", format!("\u{feff}{text}")),
        ("CRLF", text.replace('\n', "\r\n")),
        ("CR", text.replace('\n', "\r")),
        (
            "indented",
            format!("\t {}", text.replace('\n', " \n\u{a0} ")),
        ),
        (
            "with text",
            format!("\n0 Bag Attributes\n-----\nsubject=CN = front-end 上\n{text}\n"),
        ),
    ];
    texts.map(|(name, text)| (name, text.into_bytes())).into()
}

/// Variants of `text` that can be read alone, but not joined with any other.
fn whole_file_layouts(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let big_endian = encode_utf16le(text)
        .chunks(2)
        .flat_map(|unit| [unit[1], unit[0]])
        .collect();
    vec![
        ("no last newline", text.trim_end().into()),
        ("UTF-16", encode_utf16le(&text.replace('\n', "\r\n"))),
        ("UTF-16BE", big_endian),
    ]
}

#[test]
fn no_layout_loses_a_certificate_or_a_key() {
    let shell = Shell::new();
    let ca = CertSubject::new("ca", CertForm::Ca);
    let file = shell.dir().join("file");
    let expected = [
        ca.issued_by(&ca),
        CertSubject::new("leaf", CertForm::Plain).issued_by(&ca),
    ];
    let load_certificates = || {
        pem::certificates(&file)
            .unwrap()
            .iter()
            .map(|der| der.to_vec())
            .collect::<Vec<_>>()
    };

    let [ca_pem, leaf_pem] = expected
        .each_ref()
        .map(|der| encode_pem("CERTIFICATE", der));
    for (first_name, first) in utf8_layouts(&ca_pem) {
        for (second_name, second) in utf8_layouts(&leaf_pem) {
            shell.write("file", [&*first, &second].concat());
            assert_eq!(
                load_certificates(),
                expected,
                "{first_name}, then {second_name}"
            );
        }
    }

    for (name, bytes) in whole_file_layouts(&format!("{ca_pem}{leaf_pem}")) {
        shell.write("file", bytes);
        assert_eq!(load_certificates(), expected, "{name}");
    }

    // A certificate that is commented out is ignored, whether line by line or as a single line with
    // `\n` escapes.
    for comment in ["#", "  # ", "// ", "; "] {
        let commented_out: String = leaf_pem
            .lines()
            .map(|line| format!("{comment}{line}\n"))
            .collect();
        shell.write(
            "file",
            format!(
                "{ca_pem}{commented_out}{comment}{}",
                leaf_pem.replace('\n', "\\n")
            ),
        );
        assert_eq!(
            load_certificates(),
            expected[..1],
            "commented out with {comment:?}"
        );
    }

    let key = ca.key.serialize_der();
    let with_key = ca_pem + &ca.key.serialize_pem();
    let wrong_label = ("wrong label", encode_pem("RSA PRIVATE KEY", &key).into());
    for (name, bytes) in utf8_layouts(&with_key)
        .into_iter()
        .chain(whole_file_layouts(&with_key))
        .chain([wrong_label])
    {
        shell.write("file", bytes);
        assert_eq!(pem::private_key(&file).unwrap().secret_der(), key, "{name}");
    }
}

#[test]
fn unusable_file_is_reported_with_its_flag_and_cause() {
    let shell = Shell::new();
    shell
        .run("quorate certs .; cp server.pem cert; cp server-key.pem key")
        .unwrap();
    let flags = member_flags("https", reserve_ports(2));
    let generate_weak_key = "openssl genrsa 1024";

    for (flag, generate_script, cause) in [
        (
            "key-file",
            "openssl pkcs8 -topk8 -in key -passout pass:abcd",
            "an encrypted key",
        ),
        (
            "key-file",
            "openssl pkcs8 -topk8 -in key -passout pass:abcd -outform DER",
            "convert DER",
        ),
        (
            "key-file",
            "openssl ec -in key -aes256 -passout pass:abcd",
            "an encrypted key",
        ),
        (
            "key-file",
            "openssl pkcs12 -export -in cert -inkey key -passout pass:",
            "PKCS#12",
        ),
        ("key-file", generate_weak_key, "a weak RSA key of 1024 bits"),
        (
            "key-file",
            &format!("{generate_weak_key} | openssl rsa -outform DER"),
            "convert DER",
        ),
        (
            "key-file",
            "openssl genpkey -algorithm ed448",
            "of an unsupported kind",
        ),
        (
            "key-file",
            "openssl pkey -in key -pubout",
            "it contains a public key",
        ),
        ("key-file", "cat cert", "it contains a certificate"),
        ("key-file", "base64 key", "base64 -d"),
        (
            "key-file",
            "grep -v -- ----- key",
            "line 1 is base64 without a BEGIN marker",
        ),
        ("key-file", "head -n 2 key", "it has no END marker"),
        (
            "cert-file",
            "openssl x509 -in cert -outform DER",
            "convert DER",
        ),
        ("cert-file", "cat key", "it contains a private key"),
        (
            "cert-file",
            "openssl req -new -key key -subj /CN=a",
            "a certificate request",
        ),
        (
            "cert-file",
            "openssl pkcs12 -export -in cert -inkey key -passout pass:",
            "PKCS#12",
        ),
        (
            "cert-file",
            "openssl crl2pkcs7 -nocrl -certfile cert",
            "PKCS#7",
        ),
        (
            "cert-file",
            "openssl x509 -in cert -trustout",
            "a TRUSTED CERTIFICATE",
        ),
        (
            "cert-file",
            "sed 's/-----/—–/g' cert",
            "line 1 has a marker that is damaged",
        ),
        (
            "cert-file",
            "cat cert; sed 3d client-ca.pem",
            "a part of it is missing",
        ),
        (
            "cert-file",
            "sed '$d' client-ca.pem; cat cert",
            "at line 1 is damaged: it has no END marker",
        ),
        ("cert-file", "sed '3s/./?/' cert", "not valid base64"),
    ] {
        shell
            .run(&format!(
                "cp cert cert-file; cp key key-file; ({generate_script}) > {flag}"
            ))
            .unwrap();

        let node =
            format!("timeout 60 quorate node {flags} --cert-file cert-file --key-file key-file");
        let output = shell.run(&node).unwrap_err();
        assert!(
            output.contains(&format!("--{flag} {flag}: ")) && output.contains(cause),
            "{generate_script}: {output}"
        );
    }
}

/// Skipping the part would silently distrust a CA.
#[test]
fn a_bundle_with_an_unreadable_part_is_refused() {
    let shell = Shell::new();
    shell.run("quorate certs .").unwrap();
    let port = reserve_ports(1);
    let damaged_marker = "has a marker that is damaged, or does not have the line to itself";

    for (generate_script, cause) in [
        ("sed 1d peer-ca.pem", "is base64 without a BEGIN marker"),
        ("sed '1s/-//' peer-ca.pem", damaged_marker),
        ("sed 's/^/> /' peer-ca.pem", damaged_marker),
        ("tr '\\n' ' ' < peer-ca.pem", damaged_marker),
        (
            "openssl x509 -in peer-ca.pem -trustout",
            "a TRUSTED CERTIFICATE",
        ),
        ("openssl x509 -in peer-ca.pem -outform DER", "convert DER"),
    ] {
        shell
            .run(&format!("(cat client-ca.pem; {generate_script}) > bundle"))
            .unwrap();
        let output = shell
            .run(&format!(
                "quorate put k v --endpoints https://127.0.0.1:{port} --cacert bundle"
            ))
            .unwrap_err();
        assert!(
            output.contains("bundle: ") && output.contains(cause),
            "{generate_script}: {output}"
        );
    }
}

#[tokio::test]
async fn a_chain_may_be_reversed() {
    let shell = Shell::new();
    let [root, intermediate] = ["root", "middle"].map(|name| CertSubject::new(name, CertForm::Ca));
    let leaf = CertSubject::new("leaf", CertForm::Plain);
    let chain = [
        root.issued_by(&root),
        intermediate.issued_by(&root),
        leaf.issued_by(&intermediate),
    ];
    let chain = chain.map(|der| encode_pem("CERTIFICATE", &der));
    shell.write("root", &chain[0]);
    shell.write("chain", chain.concat());
    shell.write("key", leaf.key.serialize_pem());

    let flags = "--cert-file chain --key-file key --trusted-ca-file root";
    let (_node, port) = shell.start_member("quorate node", "https", flags);
    let url = format!("https://127.0.0.1:{port}");
    shell
        .run_until_success(&format!(
            "quorate put k v --endpoints {url} --cacert root --cert chain --key key"
        ))
        .await;

    // The balancer refuses a backend certificate with a common name. It must check the leaf, which
    // it would present, and not the first certificate in the file.
    let backend =
        format!("--seed {url} --backend-cacert root --backend-cert chain --backend-key key");
    let output = shell.run(&format!(
        "timeout 60 quorate balancer {} {backend}",
        balancer_flags(reserve_ports(3))
    ));
    assert!(
        output
            .as_ref()
            .unwrap_err()
            .contains("the common name \"leaf\""),
        "{output:?}"
    );
}

#[tokio::test]
async fn weak_ca_and_weak_signature_are_reported() {
    let shell = Shell::new();
    shell
        .run("quorate certs .; echo subjectAltName=IP:127.0.0.1 > names")
        .unwrap();

    for (bits, digest, cause) in [
        (1024, "sha256", "its CA has a weak RSA key of 1024 bits"),
        (2048, "sha1", "such as SHA-1"),
    ] {
        let issue_script = format!(
            "openssl req -x509 -newkey rsa:{bits} -nodes -subj /CN=ca -keyout ca.key -out ca
             openssl req -new -key server-key.pem -subj /CN=a | openssl x509 -req -{digest} -CA ca -CAkey ca.key -set_serial 1 -extfile names -out cert"
        );
        shell.run(&issue_script).unwrap();

        let (_node, port) = shell.start_member(
            "quorate node",
            "https",
            "--cert-file cert --key-file server-key.pem",
        );
        // Retry until the node is up and the client's error names the cause.
        shell.run_until_success(&format!("quorate health https://127.0.0.1:{port}/livez --cacert ca 2>&1 | tee /dev/stderr | grep '{cause}'")).await;
    }
}

/// A node only starts if it can sign a token with the private key and verify it with the public
/// one.
#[tokio::test]
async fn jwt_keys_are_accepted_in_all_openssl_formats() {
    let shell = Shell::new();
    let generate_script = "openssl ecparam -genkey -name secp384r1 -out ec; openssl req -x509 -key ec -subj /CN=a -out ec.crt
                openssl genrsa -out rsa 2048; cp rsa rsa.key
                openssl rsa -in rsa -RSAPublicKey_out -out rsa.pub; openssl rsa -in rsa -pubout -out rsa.info";
    shell.run(generate_script).unwrap();
    for file in ["rsa", "rsa.info"] {
        shell.write(
            file,
            encode_utf16le(&String::from_utf8(shell.read(file)).unwrap()),
        );
    }

    for options in [
        "ES384,priv-key=ec,pub-key=ec.crt",
        "RS256,priv-key=rsa.key,pub-key=rsa.pub",
        "PS256,priv-key=rsa,pub-key=rsa.info",
    ] {
        let (_node, port) = shell.start_member(
            "quorate node",
            "http",
            &format!("--auth-token jwt,sign-method={options}"),
        );
        // On a failure, `! cat` prints the node's log and keeps the exit code nonzero.
        shell
            .run_until_success(&format!(
                "quorate health http://127.0.0.1:{port}/readyz || ! cat {port}.log"
            ))
            .await;
    }
}

#[test]
fn certs_renews_with_a_ca_saved_as_utf16() {
    let shell = Shell::new();
    shell
        .run("quorate certs . --host a.example; cp client-ca.pem clean")
        .unwrap();
    for file in ["client-ca.pem", "client-ca-key.pem", "server.pem"] {
        shell.write(
            file,
            encode_utf16le(&String::from_utf8(shell.read(file)).unwrap()),
        );
    }

    shell
        .run("quorate certs .; openssl verify -CAfile clean -verify_hostname a.example server.pem")
        .unwrap();

    let encoded = BASE64_STANDARD.encode(shell.read("peer-ca.pem"));
    shell.write("peer-ca.pem", encoded);
    assert!(
        shell
            .run("quorate certs .")
            .unwrap_err()
            .contains("base64 -d")
    );
}

#[test]
fn endless_files_are_refused() {
    let shell = Shell::new();
    shell
        .run("quorate certs .; mkdir zero; ln -s /dev/zero zero/client-ca-key.pem")
        .unwrap();
    let port = reserve_ports(3);
    let node = format!("node {}", member_flags("https", port));
    let tls_node = format!("{node} --cert-file server.pem --key-file server-key.pem");
    let url = format!("https://127.0.0.1:{port}");

    for (command, limit) in [
        (
            format!("get k --endpoints {url} --cacert /dev/zero"),
            "16 MiB",
        ),
        // Without `--cacert`, the client reads `SSL_CERT_FILE`.
        (format!("get k --endpoints {url}"), "16 MiB"),
        (
            format!("{node} --cert-file server.pem --key-file /dev/zero"),
            "16 MiB",
        ),
        (
            format!("{tls_node} --trusted-ca-file client-ca.pem --client-crl-file /dev/zero"),
            "64 MiB",
        ),
        (
            format!("{tls_node} --auth-token jwt,sign-method=RS256,pub-key=/dev/zero"),
            "16 MiB",
        ),
        ("certs zero".to_owned(), "16 MiB"),
        (
            format!(
                "web --endpoints {url} --cacert client-ca.pem --listen 127.0.0.1:{port} --user a --password-file /dev/zero"
            ),
            "2 MiB",
        ),
        (
            format!("user add a --interactive=false --endpoints 127.0.0.1:{port} < /dev/zero"),
            "4 KiB",
        ),
    ] {
        let script = format!(
            "ulimit -d 600000; unset SSL_CERT_DIR; SSL_CERT_FILE=/dev/zero TOKIO_WORKER_THREADS=2 timeout 60 quorate {command}"
        );
        let output = shell.run(&script).unwrap_err();
        assert!(
            output.contains(&format!("the limit of {limit}")),
            "{command}: {output}"
        );
    }
}
