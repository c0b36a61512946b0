//! Passwords in files and on standard input.

use std::path::Path;

use kv_client::internals::{PasswordFile, set_password_file};
use kv_client::{Client, Config, Credentials, LoginArgs};
use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::{DEADLINE, Process, eventually, reserve_ports};

use super::{Shell, encode_utf16le, member_flags};

/// A node with authentication.
struct Fixture {
    shell: Shell,
    endpoint: String,
    _node: Process,
}

impl Fixture {
    async fn start() -> Fixture {
        let shell = Shell::new();
        let extra_flags = "";
        let (node, port) = shell.start_member("quorate node", "http", extra_flags);
        let fixture = Fixture {
            shell,
            endpoint: format!("127.0.0.1:{port}"),
            _node: node,
        };

        fixture
            .shell
            .run_until_success(&format!(
                "quorate health http://{}/readyz",
                fixture.endpoint
            ))
            .await;
        for command in [
            "user add root:root",
            "user grant-role root root",
            "auth enable",
        ] {
            fixture.run_as_root(command).unwrap();
        }
        fixture
    }

    fn run_as_root(&self, command: &str) -> Result<String, String> {
        let flags = format!(
            "--endpoints {} --user root:root --command-timeout 60s",
            self.endpoint
        );
        self.shell.run(&format!("quorate {flags} {command}"))
    }

    /// Adds an administrator.
    fn add_admin(&self, user: &str, password_flags: &str) {
        self.run_as_root(&format!("user add {user} {password_flags}"))
            .unwrap();
        self.run_as_root(&format!("user grant-role {user} root"))
            .unwrap();
    }

    async fn assert_login_succeeds(&self, credentials: Credentials) {
        let description = format!("a login of {}", credentials.name);
        let config = Config {
            credentials: Some(credentials),
            ..Config::new([&self.endpoint])
        };
        let client = Client::new(config).unwrap();

        let request = RangeRequest {
            key: "k".into(),
            ..RangeRequest::default()
        };
        eventually(&description, || async {
            client
                .range(request.clone())
                .await
                .map_err(|error| error.to_string())
        })
        .await;
    }
}

/// Reads credentials as the balancer and the web app do for `--user` and `--password-file`.
fn credentials_from_file(user: &str, file: &Path) -> Credentials {
    let args = LoginArgs {
        user: Some(user.to_owned()),
        password: None,
        password_file: Some(file.to_owned()),
    };
    args.credentials().unwrap().unwrap()
}

#[tokio::test]
async fn password_from_a_file_matches_the_typed_one_in_every_encoding() {
    // In UTF-16, this letter contains the byte of a newline.
    const PASSWORD: &str = " pass 上 word ";
    let fixture = Fixture::start().await;
    fixture.add_admin("typed", &format!("--new-user-password '{PASSWORD}'"));

    let files = [
        PASSWORD.into(),
        format!("{PASSWORD}\r\n").into_bytes(),
        encode_utf16le(&format!("{PASSWORD}\r\n")),
        format!("\u{feff}{PASSWORD}\n").into_bytes(),
    ];
    for (index, bytes) in files.into_iter().enumerate() {
        fixture.shell.write("file", bytes);
        fixture
            .assert_login_succeeds(credentials_from_file(
                "typed",
                &fixture.shell.dir().join("file"),
            ))
            .await;

        let user = format!("piped{index}");
        fixture.add_admin(&user, "--interactive=false < file");
        fixture
            .assert_login_succeeds(Credentials::new(&user, Some(PASSWORD)))
            .await;
    }

    let script = format!(
        "user add scripted --interactive=false\r\n{PASSWORD}\r\nuser grant-role scripted root\r\n"
    );
    fixture.shell.write("script", encode_utf16le(&script));
    fixture.run_as_root("repl < script").unwrap();
    fixture
        .assert_login_succeeds(Credentials::new("scripted", Some(PASSWORD)))
        .await;
}

/// Earlier releases treated the byte order mark in a file as part of the password.
#[tokio::test]
async fn a_password_with_a_byte_order_mark_still_logs_in() {
    let fixture = Fixture::start().await;
    fixture.shell.write("file", "\u{feff}word\r\n");
    fixture.add_admin("marked", "--new-user-password '\u{feff}word'");
    fixture
        .assert_login_succeeds(credentials_from_file(
            "marked",
            &fixture.shell.dir().join("file"),
        ))
        .await;
}

#[tokio::test]
async fn white_space_around_a_rejected_password_is_pointed_out() {
    const NOTE: &str = "begins or ends with white space";
    let fixture = Fixture::start().await;
    let Fixture {
        shell, endpoint, ..
    } = &fixture;
    let login = format!("--endpoints {endpoint} --user root --password-file file");

    for (text, has_note) in [("wrong\n", false), ("root \n", true)] {
        shell.write("file", text);
        let output = shell
            .run(&format!("quorate {login} --command-timeout 60s get k"))
            .unwrap_err();
        assert!(output.contains("authentication failed"), "{output}");
        assert_eq!(output.contains(NOTE), has_note, "{output}");
    }

    // A server logs it.
    let port = reserve_ports(1);
    let command = format!("quorate web {login} --listen 127.0.0.1:{port}");
    let web = shell.start("web", &command);
    web.wait_until_logged(NOTE).await;
}

#[tokio::test]
async fn long_password_is_never_truncated() {
    let fixture = Fixture::start().await;
    let longest = "p".repeat(4096);
    fixture.shell.write("file", format!("{longest}\r\n"));
    fixture.add_admin("longest", "--interactive=false < file");
    fixture
        .assert_login_succeeds(Credentials::new("longest", Some(&longest)))
        .await;

    fixture.shell.write("file", format!("{longest}p\n"));
    for command in ["add longer", "passwd longest"] {
        let output = fixture
            .run_as_root(&format!("user {command} --interactive=false < file"))
            .unwrap_err();
        assert!(
            output.contains("longer than the limit of 4 KiB"),
            "{output}"
        );
    }

    // The limit of 4 KiB does not apply to `--password-file`, which must not truncate either.
    assert_eq!(
        credentials_from_file("a", &fixture.shell.dir().join("file"))
            .password
            .len(),
        4097
    );
}

#[tokio::test]
async fn client_survives_password_rotation_in_either_order() {
    let fixture = Fixture::start().await;
    let file = fixture.shell.dir().join("file");
    fixture.shell.write("file", "first\n");
    fixture.add_admin("app", "--interactive=false < file");
    let config = Config {
        credentials: Some(credentials_from_file("app", &file)),
        request_timeout: DEADLINE,
        ..Config::new([&fixture.endpoint])
    };
    let client = Client::new(config).unwrap();
    set_password_file(&client, Some(PasswordFile::new(&file)));

    // First the file changes before the password.
    fixture.shell.write("file", "second\n");
    let linearizable = true;
    client.member_list(linearizable).await.unwrap();
    fixture
        .run_as_root("user passwd app --interactive=false < file")
        .unwrap();
    client.member_list(linearizable).await.unwrap();

    // Then the password changes first, while the file is outdated, empty, missing or a pipe.
    fixture
        .run_as_root("user passwd app --interactive=false <<< third")
        .unwrap();
    for change in ["true", ": > file", "rm file", "mkfifo file"] {
        fixture.shell.run(change).unwrap();
        let error = client.member_list(linearizable).await.unwrap_err();
        assert!(
            error.to_string().contains("authentication failed"),
            "{change}: {error}"
        );
        // The error must be retryable, because the file may yet be updated. `is_refusal` would tell
        // the caller to give up.
        assert!(!error.is_refusal(), "{change}: {error}");
    }

    fixture.shell.run("rm file; echo third > file").unwrap();
    client.member_list(linearizable).await.unwrap();
}

#[tokio::test]
async fn running_programs_read_their_password_file_again() {
    let fixture = Fixture::start().await;
    let Fixture {
        shell, endpoint, ..
    } = &fixture;
    shell.write("file", "old\n");
    fixture.add_admin("app", "--interactive=false < file");

    // A web app, a standby and `quorate lock` all log in with the file, and keep running.
    let login = "--user app --password-file file";
    let web = format!("127.0.0.1:{}", reserve_ports(1));
    let _web = shell.start(
        "web",
        &format!("quorate web --endpoints {endpoint} {login} --listen {web}"),
    );

    let flags = format!("--standby-of {endpoint} --standby-user app --standby-password-file file");
    let (_standby, standby_port) = shell.start_member("quorate node", "http", &flags);
    let script = format!(
        "quorate --endpoints {endpoint} {login} --command-timeout 60s \
         lock held -- sh -c 'touch locked; until [ -e release ]; do sleep 0.1; done'"
    );
    let mut lock = shell.start("lock", &script);

    let check_web_app = format!("quorate health http://{web}/api/names");
    let get_from_standby = format!(
        "quorate --endpoints 127.0.0.1:{standby_port} --user root:root get --consistency s"
    );
    shell
        .run_until_success(&format!(
            "test -e locked; {check_web_app}; {get_from_standby} --prefix held | grep held"
        ))
        .await;

    // After the password has changed, the web app still reads, and the standby still copies.
    shell.write("file", "new\n");
    fixture
        .run_as_root("user passwd app --interactive=false < file")
        .unwrap();
    fixture.run_as_root("put k rotated").unwrap();

    shell
        .run_until_success(&format!(
            "{check_web_app}; {get_from_standby} k | grep rotated"
        ))
        .await;

    // This ends the command that holds the lock. `quorate lock` must still be able to release it.
    shell.write("release", "");
    assert!(
        lock.wait_for_exit(DEADLINE).await.success(),
        "{}",
        lock.log()
    );
    assert!(
        !fixture
            .run_as_root("get --prefix held")
            .unwrap()
            .contains("held/")
    );
}

#[tokio::test]
async fn passwd_fails_for_a_user_who_cannot_have_a_password() {
    let fixture = Fixture::start().await;
    fixture
        .run_as_root("user add machine --no-password")
        .unwrap();

    let output = fixture
        .run_as_root("user passwd machine --interactive=false <<< new")
        .unwrap_err();
    assert!(
        output.contains("--no-password") && !output.contains("updated"),
        "{output}"
    );
}

#[tokio::test]
async fn a_root_password_in_the_environment_prevents_only_a_new_cluster() {
    let shell = Shell::new();
    let port = reserve_ports(2);
    let node = format!("quorate node {}", member_flags("http", port));

    // With these variables, Bitnami's image of etcd enables authentication. A node does not, so it
    // refuses to create a cluster that would be open to all clients.
    for variable in ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"] {
        let mut refused = shell.start(variable, &format!("env {variable}=hunter2 {node}"));
        assert!(!refused.wait_for_exit(DEADLINE).await.success());
        let log = refused.log();
        assert!(
            log.contains("auth enable") && !log.contains("hunter2"),
            "{log}"
        );
    }

    // An empty variable lets the node create the cluster, which then starts despite a password.
    for password in ["", "hunter2"] {
        let mut started = shell.start("node", &format!("env ETCD_ROOT_PASSWORD={password} {node}"));
        shell
            .run_until_success(&format!("quorate health http://127.0.0.1:{port}/readyz"))
            .await;
        assert!(started.terminate(DEADLINE).await.success());
    }
}
