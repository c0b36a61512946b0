//! Names with special characters are escaped in terminal output, and quoted in the commands that
//! users paste into a shell.

mod console;
mod numbers;
mod terminal;

use std::process::Command;

use kv_client::{Client, Config};
use kv_proto::etcdserverpb::PutRequest;
use quorate_harness::{
    DEADLINE, Execute, Finished, Process, eventually, put_request, quorate_dir, quorate_path,
    reserve_ports,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

/// The shells in which commands are run. Debian's `sh` supports little more than POSIX requires.
const SHELLS: [&str; 2] = ["sh", "bash"];

/// A cluster of one node.
struct TestNode {
    process: Process,
    client: Client,
    url: String,
    dir: tempfile::TempDir,
}

impl TestNode {
    async fn start(name: &str, flags: &[&str]) -> TestNode {
        // The name is also put into the path, because the log prints paths without quotes and
        // must escape them too.
        let dir = tempfile::Builder::new().prefix(name).tempdir().unwrap();
        let port = reserve_ports(2);
        let [url, peer] = [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
        let mut args = vec![
            "node".to_owned(),
            format!("--name={name}"),
            format!("--data-dir={}", dir.path().join("data").display()),
            format!("--listen-client-urls={url}"),
            format!("--listen-peer-urls={peer}"),
        ];
        args.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let process = Process::start("node", dir.path(), args);

        let mut config = Config::new([url.clone()]);
        config.request_timeout = DEADLINE;
        let client = Client::new(config).unwrap();
        eventually("a node that responds", || async {
            let linearizable = true;
            client
                .member_list(linearizable)
                .await
                .map_err(|error| error.to_string())
        })
        .await;

        TestNode {
            process,
            client,
            url,
            dir,
        }
    }

    fn command(&self, program: &str) -> Command {
        let bin_dir = quorate_dir().display();
        let mut command = Command::new(program);
        command
            .current_dir(self.dir.path())
            .env_clear()
            .env(
                "PATH",
                format!("{bin_dir}:{}", std::env::var("PATH").unwrap()),
            )
            .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
            .env("ETCDCTL_DIAL_TIMEOUT", "60s");
        command
    }

    /// Runs `quorate ARGS`.
    fn run(&self, args: &[&str]) -> Finished {
        let mut command = self.command(quorate_path());
        command.env("ETCDCTL_ENDPOINTS", &self.url).args(args).run()
    }

    /// Runs `quorate ARGS`, which must succeed, and returns its standard output.
    fn output(&self, args: &[&str]) -> String {
        self.run(args).assert_success()
    }

    /// Runs `lines`, which must succeed, in `shell`, and returns their standard output.
    fn run_in_shell(&self, shell: &str, lines: &str) -> String {
        self.command(shell)
            .args(["-ec", lines])
            .run()
            .assert_success()
    }

    /// Pastes the settings for a new member into a shell, and returns the resulting `ETCD_NAME` and
    /// `ETCD_INITIAL_CLUSTER`.
    fn eval_member_settings(&self, shell: &str, lines: &str) -> (String, String) {
        let print_script = r#"printf '%s\0%s' "$ETCD_NAME" "$ETCD_INITIAL_CLUSTER""#;
        let output = self.run_in_shell(shell, &format!("{lines}\n{print_script}"));
        let (name, cluster) = output.split_once('\0').unwrap();
        (name.to_owned(), cluster.to_owned())
    }

    async fn put(&self, key: &[u8], value: &str, lease: i64) {
        let request = PutRequest {
            lease,
            ..put_request(key, value)
        };
        self.client.put(request).await.unwrap();
    }
}

/// Returns distinct names, made of strings that are special to shells, terminals or `quorate`.
fn random_names(seed: u64, count: usize) -> Vec<String> {
    const PIECES: [&str; 26] = [
        "a",
        "名",
        "-",
        "--",
        " ",
        "  ",
        " quorate ",
        " && quorate ",
        "'",
        "\"",
        "\\",
        "$HOME",
        "$(echo x)",
        "`echo x`",
        "!",
        "%s",
        "*",
        "~",
        "#",
        ";",
        "\n",
        "\r",
        "\x1b[31m",
        "\u{a0}",
        "\u{202e}",
        "\u{feff}",
    ];

    let mut rng = StdRng::seed_from_u64(seed);
    let mut names = Vec::new();
    while names.len() < count {
        let length = rng.random_range(1..=5);
        let name: String = (0..length)
            .map(|_| *PIECES.choose(&mut rng).unwrap())
            .collect();
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}
