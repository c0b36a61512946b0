//! The `kv-client` command without the servers, for `cargo build -p kv-cli`. It is implemented in
//! [`kv_cli`]. The workspace's root package has another `kv-client` binary, which only runs
//! `quorate` under that name.

use std::process::ExitCode;

use kv_cli::Cli;
use kv_process::errln;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    let cli =
        Cli::read("kv-client", env!("CARGO_PKG_VERSION"), &arguments).unwrap_or_else(|error| {
            // If the invalid command was a `snapshot restore`, mark its data directory as
            // unfinished, so that a script cannot start a node there without the data.
            let is_etcdctl = false;
            Cli::mark_rejected_restore(&arguments, is_etcdctl);
            error.exit()
        });

    // Sets up logging. `RUST_LOG` overrides the level.
    kv_process::log(kv_process::log_filter_of_env(cli.log_level()));
    kv_process::run(cli.worker_threads(), cli.run()).unwrap_or_else(|error| {
        errln!("error: cannot start the runtime: {error}");
        ExitCode::FAILURE
    })
}
