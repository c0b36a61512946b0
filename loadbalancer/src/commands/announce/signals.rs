//! The signals that `quorate announce` acts on or passes on.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use futures::future::{BoxFuture, FutureExt};
use kv_process::{child::Signal, lifeline};
use tokio::signal::unix::{self, SignalKind};

const HANDLED_SIGNALS: [Signal; 7] = [
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
];

pub(super) struct SignalListener {
    streams: Vec<(Signal, unix::Signal)>,
    /// Completes when the parent process exits, if this process was started to exit with it. That
    /// is reported as SIGTERM.
    ///
    /// The future also completes on SIGTERM or SIGINT. It is set to `None` after the first of them,
    /// so that the signal is not reported twice.
    parent_exit: Option<BoxFuture<'static, ()>>,
}

impl SignalListener {
    pub(super) fn listen() -> io::Result<SignalListener> {
        let process_status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mut streams = Vec::new();
        for signal in HANDLED_SIGNALS {
            // `nohup` makes this process ignore SIGHUP, and the command inherits that. With a
            // handler here, the command would get the default action instead.
            if signal == Signal::HUP && is_ignored(&process_status, signal) {
                continue;
            }
            streams.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }

        Ok(SignalListener {
            streams,
            parent_exit: Some(lifeline::shutdown()?.boxed()),
        })
    }

    /// Waits for the next signal. Cancel-safe.
    pub(super) async fn next(&mut self) -> Signal {
        let signal = poll_fn(|context| {
            for (signal, stream) in &mut self.streams {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            match &mut self.parent_exit {
                Some(parent_exit) => parent_exit.poll_unpin(context).map(|()| Signal::TERM),
                None => Poll::Pending,
            }
        })
        .await;

        if matches!(signal, Signal::TERM | Signal::INT) {
            self.parent_exit = None;
        }
        signal
    }

    /// Waits for SIGTERM, SIGINT, SIGHUP or SIGQUIT, and ignores the other signals. This is used if
    /// there is no command to pass signals on to.
    pub(super) async fn wait_for_termination(&mut self) {
        while matches!(
            self.next().await,
            Signal::USR1 | Signal::USR2 | Signal::WINCH
        ) {}
    }
}

/// Whether the process with this `/proc/PID/status` ignores a signal.
fn is_ignored(status: &str, signal: Signal) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
    // The mask has one bit per signal, and its lowest bit stands for signal 1.
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}
