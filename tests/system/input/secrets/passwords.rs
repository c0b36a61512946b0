//! Passwords in files and on standard input.

use std::path::Path;

use kv_client::internals::{PasswordFile, set_password_file};
use kv_client::{Client, Config, Credentials, LoginArgs};
use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::{DEADLINE, Process, eventually, free_ports};

use super::{Shell, member_flags, utf16};

/// A node with authentication.
struct Store {
    shell: Shell,
    endpoint: String,
    _node: Process,
}

impl Store {
    async fn start() -> Store {
        let shell = Shell::new();
        let (node, port) = shell.member("quorate node", "http", "");
        let store = Store {
            shell,
            endpoint: format!("127.0.0.1:{port}"),
            _node: node,
        };
        store
            .shell
            .until(&format!("quorate health http://{}/readyz", store.endpoint))
            .await;
        for command in [
            "user add root:root",
            "user grant-role root root",
            "auth enable",
        ] {
            store.as_root(command).unwrap();
        }
        store
    }

    fn as_root(&self, command: &str) -> Result<String, String> {
        let flags = format!(
            "--endpoints {} --user root:root --command-timeout 60s",
            self.endpoint
        );
        self.shell.run(&format!("quorate {flags} {command}"))
    }

    /// Adds an administrator.
    fn add(&self, user: &str, how: &str) {
        self.as_root(&format!("user add {user} {how}")).unwrap();
        self.as_root(&format!("user grant-role {user} root"))
            .unwrap();
    }

    async fn logs_in(&self, credentials: Credentials) {
        let what = format!("a login of {}", credentials.name);
        let config = Config {
            credentials: Some(credentials),
            ..Config::new([&self.endpoint])
        };
        let client = Client::new(config).unwrap();
        let request = RangeRequest {
            key: "k".into(),
            ..RangeRequest::default()
        };
        let read = || async {
            client
                .range(request.clone())
                .await
                .map_err(|error| error.to_string())
        };
        eventually(&what, read).await;
    }
}

/// What the balancer and the web app log in with.
fn from_file(user: &str, file: &Path) -> Credentials {
    let args = LoginArgs {
        user: Some(user.to_owned()),
        password: None,
        password_file: Some(file.to_owned()),
    };
    args.credentials().unwrap().unwrap()
}

#[tokio::test]
async fn a_saved_password_is_the_typed_one() {
    // In UTF-16, this letter contains the byte of a newline.
    const TYPED: &str = " pass 上 word ";
    let store = Store::start().await;
    store.add("typed", &format!("--new-user-password '{TYPED}'"));
    let files = [
        TYPED.into(),
        format!("{TYPED}\r\n").into_bytes(),
        utf16(&format!("{TYPED}\r\n")),
        format!("\u{feff}{TYPED}\n").into_bytes(),
    ];
    for (at, bytes) in files.into_iter().enumerate() {
        store.shell.write("file", bytes);
        store
            .logs_in(from_file("typed", &store.shell.dir().join("file")))
            .await;
        let user = format!("piped{at}");
        store.add(&user, "--interactive=false < file");
        store.logs_in(Credentials::new(&user, Some(TYPED))).await;
    }
    let script = format!(
        "user add scripted --interactive=false\r\n{TYPED}\r\nuser grant-role scripted root\r\n"
    );
    store.shell.write("script", utf16(&script));
    store.as_root("repl < script").unwrap();
    store
        .logs_in(Credentials::new("scripted", Some(TYPED)))
        .await;
}

/// Earlier releases took the mark for a part of the password.
#[tokio::test]
async fn a_password_with_a_byte_order_mark_still_logs_in() {
    let store = Store::start().await;
    store.shell.write("file", "\u{feff}word\r\n");
    store.add("marked", "--new-user-password '\u{feff}word'");
    store
        .logs_in(from_file("marked", &store.shell.dir().join("file")))
        .await;
}

#[tokio::test]
async fn a_long_password_is_never_cut() {
    let store = Store::start().await;
    let longest = "p".repeat(4096);
    store.shell.write("file", format!("{longest}\r\n"));
    store.add("longest", "--interactive=false < file");
    store
        .logs_in(Credentials::new("longest", Some(&longest)))
        .await;
    store.shell.write("file", format!("{longest}p\n"));
    for command in ["add longer", "passwd longest"] {
        let said = store
            .as_root(&format!("user {command} --interactive=false < file"))
            .unwrap_err();
        assert!(said.contains("longer than the limit of 4 KiB"), "{said}");
    }
    assert_eq!(
        from_file("a", &store.shell.dir().join("file"))
            .password
            .len(),
        4097
    );
}

#[tokio::test]
async fn a_client_follows_its_password_file_whichever_changes_first() {
    let store = Store::start().await;
    let file = store.shell.dir().join("file");
    store.shell.write("file", "first\n");
    store.add("app", "--interactive=false < file");
    let config = Config {
        credentials: Some(from_file("app", &file)),
        request_timeout: DEADLINE,
        ..Config::new([&store.endpoint])
    };
    let client = Client::new(config).unwrap();
    set_password_file(&client, Some(PasswordFile::new(&file)));

    store.shell.write("file", "second\n");
    client.member_list(true).await.unwrap();
    store
        .as_root("user passwd app --interactive=false < file")
        .unwrap();
    client.member_list(true).await.unwrap();

    store
        .as_root("user passwd app --interactive=false <<< third")
        .unwrap();
    for change in ["true", ": > file", "rm file", "mkfifo file"] {
        store.shell.run(change).unwrap();
        let error = client.member_list(true).await.unwrap_err();
        assert!(
            error.to_string().contains("authentication failed"),
            "{change}: {error}"
        );
        assert!(!error.is_refusal(), "{change}: {error}");
    }
    store.shell.run("rm file; echo third > file").unwrap();
    client.member_list(true).await.unwrap();
}

#[tokio::test]
async fn running_programs_read_their_password_file_again() {
    let store = Store::start().await;
    let Store {
        shell, endpoint, ..
    } = &store;
    shell.write("file", "old\n");
    store.add("app", "--interactive=false < file");

    let login = "--user app --password-file file";
    let web = format!("127.0.0.1:{}", free_ports(1));
    let _web = shell.start(
        "web",
        &format!("quorate web --endpoints {endpoint} {login} --listen {web}"),
    );
    let flags = format!("--standby-of {endpoint} --standby-user app --standby-password-file file");
    let (_standby, standby_port) = shell.member("quorate node", "http", &flags);
    let script = format!(
        "quorate --endpoints {endpoint} {login} --command-timeout 60s \
         lock held -- sh -c 'touch locked; until [ -e release ]; do sleep 0.1; done'"
    );
    let mut lock = shell.start("lock", &script);
    let page = format!("quorate health http://{web}/api/names");
    let copied = format!(
        "quorate --endpoints 127.0.0.1:{standby_port} --user root:root get --consistency s"
    );
    shell
        .until(&format!(
            "test -e locked; {page}; {copied} --prefix held | grep held"
        ))
        .await;

    shell.write("file", "new\n");
    store
        .as_root("user passwd app --interactive=false < file")
        .unwrap();
    store.as_root("put k rotated").unwrap();

    shell
        .until(&format!("{page}; {copied} k | grep rotated"))
        .await;
    shell.write("release", "");
    assert!(
        lock.wait_for_exit(DEADLINE).await.success(),
        "{}",
        lock.log()
    );
    assert!(
        !store
            .as_root("get --prefix held")
            .unwrap()
            .contains("held/")
    );
}

#[tokio::test]
async fn passwd_fails_for_a_user_who_cannot_have_a_password() {
    let store = Store::start().await;
    store.as_root("user add machine --no-password").unwrap();

    let output = store
        .as_root("user passwd machine --interactive=false <<< new")
        .unwrap_err();
    assert!(
        output.contains("--no-password") && !output.contains("updated"),
        "{output}"
    );
}

#[tokio::test]
async fn a_root_password_in_the_environment_prevents_only_a_new_cluster() {
    let shell = Shell::new();
    let port = free_ports(2);
    let node = format!("quorate node {}", member_flags("http", port));

    for variable in ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"] {
        let mut refused = shell.start(variable, &format!("env {variable}=hunter2 {node}"));
        assert!(!refused.wait_for_exit(DEADLINE).await.success());
        let log = refused.log();
        assert!(
            log.contains("auth enable") && !log.contains("hunter2"),
            "{log}"
        );
    }

    for password in ["", "hunter2"] {
        let mut started = shell.start("node", &format!("env ETCD_ROOT_PASSWORD={password} {node}"));
        shell
            .until(&format!("quorate health http://127.0.0.1:{port}/readyz"))
            .await;
        assert!(started.terminate(DEADLINE).await.success());
    }
}
