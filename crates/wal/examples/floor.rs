//! Measures the floor, or lower bound, for the cost of a replicated write on this machine. One
//! client and three processes only pass 300 bytes over TCP and sync them. The leader answers after
//! its own sync and that of one follower.
//!
//! `floor SECONDS` writes to files in the current folder, and prints its result as JSON.
//! `scripts/bench-etcd` compares clusters with it, and compiles it alone, so it uses only the
//! standard library.

use std::{
    env,
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::FileExt,
    },
    process::{self, Child, Command},
    time::{Duration, Instant},
};

type Entry = [u8; 300];
const EMPTY_ENTRY: Entry = [0; size_of::<Entry>()];
/// The log wraps around after this many entries.
const ENTRIES_MAX: u64 = 16_384;

fn main() -> io::Result<()> {
    match env::args().nth(1).unwrap_or_default().as_str() {
        "leader" => run_leader(),
        "first" => run_follower(0),
        "second" => run_follower(1),
        seconds => {
            let seconds = seconds
                .parse()
                .ok()
                .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            measure(seconds.ok_or_else(|| io::Error::other("usage: floor SECONDS"))?)
        }
    }
}

/// Acts as the client: sends one entry at a time for `duration`, and prints the result.
fn measure(duration: Duration) -> io::Result<()> {
    let (mut connection, remote) = socket_pair()?;
    let mut leader = spawn_node("leader", remote.try_clone()?, remote)?;
    let mut write = || {
        connection
            .write_all(&EMPTY_ENTRY)
            .and_then(|()| connection.read_exact(&mut [0]))
    };

    // The first write is not timed, because it waits until the logs exist.
    write()?;

    let started = Instant::now();
    let mut writes = 0_u32;
    while started.elapsed() < duration {
        write()?;
        writes += 1;
    }
    let rate = f64::from(writes) / started.elapsed().as_secs_f64();

    drop(connection);
    wait_for_exit(&mut leader)?;
    let cpu_us = children_cpu_us()? / f64::from(writes);
    writeln!(
        io::stdout(),
        r#"{{"ops_per_s": {rate}, "cpu_us": {cpu_us}}}"#
    )
}

/// Both followers confirm over one connection, so that a single read waits for either.
fn run_leader() -> io::Result<()> {
    let (mut confirmations, follower_output) = socket_pair()?;
    let mut follower_connections = Vec::new();
    let mut followers = Vec::new();
    for role in ["first", "second"] {
        let (local, remote) = socket_pair()?;
        followers.push(spawn_node(role, remote, follower_output.try_clone()?)?);
        follower_connections.push(local);
    }
    drop(follower_output);

    let mut log = Log::create()?;
    let mut confirmed_counts = [0, 0];
    // The client ignores the value of the response byte.
    let response = 0;
    serve(response, |entry| {
        follower_connections
            .iter_mut()
            .try_for_each(|connection| connection.write_all(entry))?;
        log.append_and_sync(entry)?;

        // Wait until either follower has stored the entry.
        while confirmed_counts
            .iter()
            .all(|count| *count < log.entry_count)
        {
            // Each byte is one confirmation, and holds the ID of the follower that sent it.
            let mut senders = [0; 64];
            match confirmations.read(&mut senders)? {
                0 => return Err(io::Error::other("the followers have ended")),
                count => {
                    for sender in &senders[..count] {
                        confirmed_counts[usize::from(*sender)] += 1;
                    }
                }
            }
        }
        Ok(())
    })?;

    drop(follower_connections);
    followers.iter_mut().try_for_each(wait_for_exit)
}

fn run_follower(follower_id: u8) -> io::Result<()> {
    let mut log = Log::create()?;
    serve(follower_id, |entry| log.append_and_sync(entry))
}

/// Handles the entries on standard input, and writes `response` to standard output after each.
fn serve(response: u8, mut handle: impl FnMut(&Entry) -> io::Result<()>) -> io::Result<()> {
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut entry = EMPTY_ENTRY;

    loop {
        match input.read_exact(&mut entry) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        handle(&entry)?;
        output.write_all(&[response])?;
    }
}

struct Log {
    file: File,
    entry_count: u64,
}

impl Log {
    /// Creates a log whose blocks are written in advance, as in a node's log. A sync then changes
    /// no metadata, and need not wait for the file system's journal.
    fn create() -> io::Result<Log> {
        let name = format!("floor-{}", process::id());
        let mut file = File::create_new(&name)?;
        fs::remove_file(name)?;

        let page = [0; 4096];
        let log_bytes = ENTRIES_MAX * EMPTY_ENTRY.len() as u64;
        for _ in 0..log_bytes.div_ceil(page.len() as u64) {
            file.write_all(&page)?;
        }
        file.sync_all()?;
        Ok(Log {
            file,
            entry_count: 0,
        })
    }

    fn append_and_sync(&mut self, entry: &Entry) -> io::Result<()> {
        let offset = self.entry_count % ENTRIES_MAX * entry.len() as u64;
        self.file.write_all_at(entry, offset)?;
        self.entry_count += 1;
        self.file.sync_data()
    }
}

fn socket_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let local = TcpStream::connect(listener.local_addr()?)?;
    let (remote, _) = listener.accept()?;
    local.set_nodelay(true)?;
    remote.set_nodelay(true)?;
    Ok((local, remote))
}

fn spawn_node(role: &str, input: TcpStream, output: TcpStream) -> io::Result<Child> {
    Command::new(env::current_exe()?)
        .arg(role)
        .stdin(OwnedFd::from(input))
        .stdout(OwnedFd::from(output))
        .spawn()
}

fn wait_for_exit(child: &mut Child) -> io::Result<()> {
    match child.wait()? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("a node has ended with {status}"))),
    }
}

/// The CPU time of the child processes that have exited, in microseconds. Linux reports it in
/// hundredths of a second, in the fields `cutime` and `cstime`.
fn children_cpu_us() -> io::Result<f64> {
    let status = fs::read_to_string("/proc/self/stat")?;
    let fields = status
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace();
    // `cutime` is the 14th field after the name of the program, which ends with `)`.
    let ticks: Result<f64, _> = fields.skip(13).take(2).map(str::parse::<f64>).sum();
    let us_per_tick = 1e4;
    Ok(ticks.map_err(io::Error::other)? * us_per_tick)
}
