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
    ($($args:tt)*) => {
        drop(::std::io::Write::write_fmt(&mut ::std::io::stdout(), format_args!("{}\n", format_args!($($args)*))))
    };
}

/// Like `eprintln!`, but ignores errors.
#[macro_export]
macro_rules! errln {
    ($($args:tt)*) => {
        // There is nowhere else to report the error.
        drop(::std::io::Write::write_fmt(&mut ::std::io::stderr(), format_args!("{}\n", format_args!($($args)*))))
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
    // The default timeout is zero, so this does not wait.
    poll_stdout_closed(Some(&Timespec::default())).unwrap_or(false)
}

/// Completes once the reader of standard output is gone.
pub async fn closed() {
    static READER_GONE: LazyLock<watch::Receiver<()>> = LazyLock::new(|| {
        let (sender, receiver) = watch::channel(());
        // This needs a thread: tokio can only wait for a non-blocking file, and making standard
        // output non-blocking would also affect other processes that write to it.
        thread::spawn(move || {
            loop {
                match poll_stdout_closed(None) {
                    Err(Errno::INTR) => {}
                    // The reader is gone. Ending the thread drops the sender.
                    Ok(true) => break,
                    // Polling does not work on this output. Leak the sender to keep the channel
                    // open, so that `closed` never completes.
                    Ok(false) | Err(_) => return mem::forget(sender),
                }
            }
        });
        receiver
    });

    // The channel is closed once the reader is gone.
    while READER_GONE.clone().changed().await.is_ok() {}
}

/// Waits until standard output has no reader, or for the timeout, if there is one. Returns whether
/// the reader is gone.
fn poll_stdout_closed(timeout: Option<&Timespec>) -> Result<bool, Errno> {
    let stdout = io::stdout();
    // No events are requested, because `poll` always reports errors and hang-ups.
    let mut fds = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut fds, timeout)?;
    Ok(fds[0].revents().intersects(PollFlags::ERR | PollFlags::HUP))
}
