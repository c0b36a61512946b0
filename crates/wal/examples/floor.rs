//! The least that a replicated write costs on this machine: one client and three processes that
//! only pass 300 bytes over TCP and sync them. The leader answers after its own sync and that of
//! one follower.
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
const EMPTY: Entry = [0; size_of::<Entry>()];
/// The log wraps around after this many entries.
const ENTRIES_MAX: u64 = 16_384;

fn main() -> io::Result<()> {
    match env::args().nth(1).unwrap_or_default().as_str() {
        "leader" => lead(),
        "first" => follow(0),
        "second" => follow(1),
        seconds => {
            let seconds = seconds
                .parse()
                .ok()
                .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            measure(seconds.ok_or_else(|| io::Error::other("usage: floor SECONDS"))?)
        }
    }
}

fn measure(duration: Duration) -> io::Result<()> {
    let (mut link, far) = connection()?;
    let mut leader = start("leader", far.try_clone()?, far)?;
    let mut write = || {
        link.write_all(&EMPTY)
            .and_then(|()| link.read_exact(&mut [0]))
    };
    // The first write is not timed, because it waits until the logs exist.
    write()?;
    let began = Instant::now();
    let mut writes = 0_u32;
    while began.elapsed() < duration {
        write()?;
        writes += 1;
    }
    let rate = f64::from(writes) / began.elapsed().as_secs_f64();
    drop(link);
    wait(&mut leader)?;
    let cpu_us = cpu_us_of_children()? / f64::from(writes);
    writeln!(
        io::stdout(),
        r#"{{"ops_per_s": {rate}, "cpu_us": {cpu_us}}}"#
    )
}

/// Both followers confirm over one connection, so that a single read waits for either.
fn lead() -> io::Result<()> {
    let (mut confirmations, confirming) = connection()?;
    let mut links = Vec::new();
    let mut followers = Vec::new();
    for role in ["first", "second"] {
        let (near, far) = connection()?;
        followers.push(start(role, far, confirming.try_clone()?)?);
        links.push(near);
    }
    drop(confirming);
    let mut log = Log::create()?;
    let mut stored = [0, 0];
    serve(0, |entry| {
        links
            .iter_mut()
            .try_for_each(|link| link.write_all(entry))?;
        log.store(entry)?;
        while stored.iter().all(|count| *count < log.entries) {
            let mut senders = [0; 64];
            match confirmations.read(&mut senders)? {
                0 => return Err(io::Error::other("the followers have ended")),
                count => senders[..count]
                    .iter()
                    .for_each(|sender| stored[usize::from(*sender)] += 1),
            }
        }
        Ok(())
    })?;
    drop(links);
    followers.iter_mut().try_for_each(wait)
}

fn follow(number: u8) -> io::Result<()> {
    let mut log = Log::create()?;
    serve(number, |entry| log.store(entry))
}

/// Handles the entries on standard input, and writes `answer` to standard output after each.
fn serve(answer: u8, mut handle: impl FnMut(&Entry) -> io::Result<()>) -> io::Result<()> {
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut entry = EMPTY;
    loop {
        match input.read_exact(&mut entry) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        handle(&entry)?;
        output.write_all(&[answer])?;
    }
}

struct Log {
    file: File,
    entries: u64,
}

impl Log {
    /// Creates a log whose blocks are written in advance, as in a node's log, so that a sync needs
    /// no journal.
    fn create() -> io::Result<Log> {
        let name = format!("floor-{}", process::id());
        let mut file = File::create_new(&name)?;
        fs::remove_file(name)?;
        let page = [0; 4096];
        for _ in 0..(ENTRIES_MAX * EMPTY.len() as u64).div_ceil(page.len() as u64) {
            file.write_all(&page)?;
        }
        file.sync_all()?;
        Ok(Log { file, entries: 0 })
    }

    fn store(&mut self, entry: &Entry) -> io::Result<()> {
        let offset = self.entries % ENTRIES_MAX * entry.len() as u64;
        self.file.write_all_at(entry, offset)?;
        self.entries += 1;
        self.file.sync_data()
    }
}

fn connection() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

fn start(role: &str, input: TcpStream, output: TcpStream) -> io::Result<Child> {
    Command::new(env::current_exe()?)
        .arg(role)
        .stdin(OwnedFd::from(input))
        .stdout(OwnedFd::from(output))
        .spawn()
}

fn wait(child: &mut Child) -> io::Result<()> {
    match child.wait()? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("a node has ended with {status}"))),
    }
}

/// The fields `cutime` and `cstime` of Linux, which counts in hundredths of a second.
fn cpu_us_of_children() -> io::Result<f64> {
    let status = fs::read_to_string("/proc/self/stat")?;
    let fields = status
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace();
    let ticks: Result<f64, _> = fields.skip(13).take(2).map(str::parse::<f64>).sum();
    Ok(ticks.map_err(io::Error::other)? * 1e4)
}
