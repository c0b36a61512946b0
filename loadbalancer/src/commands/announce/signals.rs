//! The signals that `quorate announce` acts on or passes on.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use futures::future::{BoxFuture, FutureExt};
use kv_process::{child::Signal, lifeline};
use tokio::signal::unix::{self, SignalKind};

const CAUGHT: [Signal; 7] = [
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
];

pub(super) struct Signals {
    caught: Vec<(Signal, unix::Signal)>,
    /// Like all our servers, this one can be tied to its parent. The future also completes on the
    /// first SIGTERM or SIGINT.
    lifeline: Option<BoxFuture<'static, ()>>,
}

impl Signals {
    pub(super) fn listen() -> io::Result<Signals> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        // Under `nohup`, the command inherits that SIGHUP is ignored, unless it is caught here.
        let is_wanted = |signal: &Signal| *signal != Signal::HUP || !is_ignored(&status, *signal);
        let listen =
            |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        Ok(Signals {
            caught: CAUGHT
                .into_iter()
                .filter(is_wanted)
                .map(listen)
                .collect::<io::Result<_>>()?,
            lifeline: Some(lifeline::shutdown()?.boxed()),
        })
    }

    /// Cancel-safe.
    pub(super) async fn next(&mut self) -> Signal {
        let signal = poll_fn(|context| {
            for (signal, arrivals) in &mut self.caught {
                if arrivals.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            let lifeline = self.lifeline.as_mut();
            lifeline.map_or(Poll::Pending, |cut| {
                cut.poll_unpin(context).map(|()| Signal::TERM)
            })
        })
        .await;
        if matches!(signal, Signal::TERM | Signal::INT) {
            self.lifeline = None;
        }
        signal
    }

    /// Waits for a signal that ends this process if there is no command to pass it on to.
    pub(super) async fn end(&mut self) {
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
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}
