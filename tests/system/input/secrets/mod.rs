//! Tests which forms of certificates, keys and passwords are accepted, and that no secret is ever
//! printed.

mod canaries;
mod certificates;
mod files;
mod issuing;
mod passwords;

use std::{path::Path, process::Command};

use quorate_harness::{Execute, Process, eventually, quorate_dir, reserve_ports};
use tempfile::TempDir;

/// A directory in which scripts run. In them, `quorate` is the program under test.
struct Shell(TempDir);

impl Shell {
    fn new() -> Shell {
        Shell(tempfile::tempdir().unwrap())
    }

    fn dir(&self) -> &Path {
        self.0.path()
    }

    fn read(&self, file: &str) -> Vec<u8> {
        std::fs::read(self.dir().join(file)).unwrap()
    }

    fn write(&self, file: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.dir().join(file), bytes).unwrap();
    }

    fn bash_args(&self, script: &str) -> Vec<String> {
        let bin_dir = quorate_dir().display();
        let script = format!(
            "cd '{}'; PATH='{bin_dir}':$PATH\n{script}",
            self.dir().display()
        );
        vec!["-ec".to_owned(), script]
    }

    /// Runs a script. Returns all its output, as an error if it failed.
    fn run(&self, script: &str) -> Result<String, String> {
        let output = Command::new("/bin/bash").args(self.bash_args(script)).run();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }

    /// Runs a script until it succeeds.
    async fn run_until_success(&self, script: &str) -> String {
        eventually(script, || std::future::ready(self.run(script))).await
    }

    /// Starts `command` in the background. Its output goes to `NAME.log`.
    fn start(&self, name: &str, command: &str) -> Process {
        let arguments = self.bash_args(&format!("exec {command}"));
        Process::start_program(Path::new("/bin/bash"), name, self.dir(), arguments)
    }

    /// Starts a single member with `quorate node` or etcd. Also returns its port for clients.
    fn start_member(&self, program: &str, scheme: &str, flags: &str) -> (Process, u16) {
        let port = reserve_ports(2);
        let command = format!("{program} {} {flags}", member_flags(scheme, port));
        (self.start(&port.to_string(), &command), port)
    }
}

/// The flags of a single member that serves clients at `port`, and peers at the next port.
fn member_flags(scheme: &str, port: u16) -> String {
    let client = format!("{scheme}://127.0.0.1:{port}");
    let peer = format!("http://127.0.0.1:{}", port + 1);
    format!(
        "--name m --data-dir data-{port} --listen-client-urls {client} --advertise-client-urls {client} \
         --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster m={peer}"
    )
}

/// The flags of a balancer that serves clients at `port`, and HTTP and statistics at the next two.
fn balancer_flags(port: u16) -> String {
    let [client, http, stats] = [port, port + 1, port + 2].map(|port| format!("127.0.0.1:{port}"));
    format!("--listen-client {client} --listen-http {http} --listen-stats {stats}")
}

/// Encodes `text` with a byte order mark, as Windows PowerShell saves it.
fn encode_utf16le(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect()
}
