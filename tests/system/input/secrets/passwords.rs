//! Passwords in files and on standard input.

use std::path::Path;

use kv_client::{Client, Config, Credentials, LoginArgs};
use kv_proto::etcdserverpb::RangeRequest;

use super::{Shell, utf16};
use crate::harness::{Process, eventually};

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
        for command in ["user add root:root", "user grant-role root root", "auth enable"] {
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
        self.as_root(&format!("user grant-role {user} root")).unwrap();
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
    let script =
        format!("user add scripted --interactive=false\r\n{TYPED}\r\nuser grant-role scripted root\r\n");
    store.shell.write("script", utf16(&script));
    store.as_root("repl < script").unwrap();
    store.logs_in(Credentials::new("scripted", Some(TYPED))).await;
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
    store.logs_in(Credentials::new("longest", Some(&longest))).await;
    store.shell.write("file", format!("{longest}p\n"));
    for command in ["add longer", "passwd longest"] {
        let said = store
            .as_root(&format!("user {command} --interactive=false < file"))
            .unwrap_err();
        assert!(said.contains("longer than the limit of 4 KiB"), "{said}");
    }
    assert_eq!(
        from_file("a", &store.shell.dir().join("file")).password.len(),
        4097
    );
}
