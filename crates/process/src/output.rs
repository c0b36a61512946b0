//! Writes to standard output and error. `println!` and `eprintln!` panic if the reader is gone or
//! the disk is full.

use std::{
    io::{self, Write},
    mem,
    sync::LazyLock,
    thread,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use tokio::sync::watch;

/// Like `println!`, but ignores errors.
#[macro_export]
macro_rules! outln {
    ($($words:tt)*) => {
        drop(::std::io::Write::write_fmt(&mut ::std::io::stdout(), format_args!("{}\n", format_args!($($words)*))))
    };
}

/// Like `eprintln!`, but ignores errors.
#[macro_export]
macro_rules! errln {
    ($($words:tt)*) => {
        // There is nowhere else to report the error.
        drop(::std::io::Write::write_fmt(&mut ::std::io::stderr(), format_args!("{}\n", format_args!($($words)*))))
    };
}

/// Writes to standard output. A closed pipe is not an error, because a reader such as `head` stops
/// when it has enough.
///
/// # Errors
/// If writing fails for another reason.
pub fn print(text: impl AsRef<[u8]>) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    match stdout
        .write_all(text.as_ref())
        .and_then(|()| stdout.flush())
    {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Whether standard output is a pipe or a terminal whose reader is gone. This is known without
/// writing to it.
pub fn is_closed() -> bool {
    has_no_reader(Some(&Timespec::default())).unwrap_or(false)
}

/// Completes once the reader of standard output is gone.
pub async fn closed() {
    static READERS: LazyLock<watch::Receiver<()>> = LazyLock::new(|| {
        let (left, readers) = watch::channel(());
        // This needs a thread: tokio can only wait for a non-blocking file, and making standard
        // output non-blocking would also affect other processes that write to it.
        thread::spawn(move || {
            loop {
                match has_no_reader(None) {
                    Err(Errno::INTR) => {}
                    Ok(true) => break,
                    // A closed reader cannot be detected, so `closed` never completes.
                    Ok(false) | Err(_) => return mem::forget(left),
                }
            }
        });
        readers
    });
    // The channel is closed once the reader is gone.
    while READERS.clone().changed().await.is_ok() {}
}

/// Waits until standard output has no reader, or for the timeout.
fn has_no_reader(timeout: Option<&Timespec>) -> Result<bool, Errno> {
    let stdout = io::stdout();
    let mut watched = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut watched, timeout)?;
    Ok(watched[0]
        .revents()
        .intersects(PollFlags::ERR | PollFlags::HUP))
}
