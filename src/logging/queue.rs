//! Writes the lines of the log on a thread of its own, so that a reader or a disk that hangs cannot stop a server.
//!
//! Callers still wait briefly for their line. As long as the output works, a line is therefore written before its effects are
//! visible, and before the process ends.

use std::{
    collections::VecDeque,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Maximum size of the lines that wait. Further ones are dropped.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// The lines that are not written yet.
pub(super) struct Queue {
    state: Mutex<State>,
    added: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct State {
    /// With the time at which each was added. The first may be on its way to the output.
    lines: VecDeque<(Instant, Arc<[u8]>)>,
    bytes: usize,
    /// The number of lines that have left the queue.
    written: u64,
    dropped: u64,
}

impl Queue {
    /// Starts the thread that passes each line to `write`. Once it has caught up, `report` gets the number of dropped lines.
    pub(super) fn start(
        write: impl Fn(&[u8]) + Send + 'static,
        report: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue {
            state: Mutex::default(),
            added: Condvar::new(),
            written: Condvar::new(),
        });
        let theirs = queue.clone();
        let work = move || {
            loop {
                write(&theirs.first());
                if let Some(dropped) = theirs.remove_first() {
                    report(dropped);
                }
            }
        };
        std::thread::Builder::new().name("log".to_owned()).spawn(work)?;
        Ok(queue)
    }

    /// Adds a line, and waits for it as [`Queue::flush`] does.
    pub(super) fn push(&self, line: &[u8], patience: Duration) {
        let mut state = self.state.lock();
        if state.bytes >= WAITING_BYTES_MAX {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push_back((Instant::now(), line.into()));
        self.added.notify_one();
        self.wait(state, patience);
    }

    /// Waits until all lines so far are written, or the oldest has waited for `patience`. An output that hangs costs that time once.
    pub(super) fn flush(&self, patience: Duration) {
        self.wait(self.state.lock(), patience);
    }

    fn wait(&self, mut state: MutexGuard<'_, State>, patience: Duration) {
        let Some(deadline) = state.lines.front().map(|(added, _)| *added + patience) else {
            return;
        };
        let all = state.written + state.lines.len() as u64;
        self.written
            .wait_while_until(&mut state, |state| state.written < all, deadline);
    }

    fn first(&self) -> Arc<[u8]> {
        let mut state = self.state.lock();
        self.added.wait_while(&mut state, |state| state.lines.is_empty());
        state.lines[0].1.clone()
    }

    /// Returns the number of dropped lines, if there are some and this line was the last.
    fn remove_first(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let (_, line) = state.lines.pop_front()?;
        state.bytes -= line.len();
        state.written += 1;
        self.written.notify_all();
        (state.lines.is_empty() && state.dropped > 0).then(|| std::mem::take(&mut state.dropped))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn a_line_is_written_before_its_caller_continues() {
        let (output, written) = mpsc::channel();
        let queue = Queue::start(move |line| output.send(line.to_vec()).unwrap(), |_| {}).unwrap();
        for line in [b"one", b"two"] {
            queue.push(line, LONG);
            assert_eq!(written.try_recv().unwrap(), line);
        }
    }

    #[test]
    fn an_output_that_hangs_costs_the_newest_lines_and_their_number_is_reported() {
        let (output, written) = mpsc::sync_channel(0);
        let (report, reported) = mpsc::channel();
        let write = move |line: &[u8]| output.send(line[0]).unwrap();
        let queue = Queue::start(write, move |lines| report.send(lines).unwrap()).unwrap();
        for number in 0..10 {
            queue.push(&vec![number; WAITING_BYTES_MAX / 4], Duration::from_millis(1));
        }
        assert_eq!(written.iter().take(4).collect::<Vec<_>>(), [0, 1, 2, 3]);
        assert_eq!(reported.recv_timeout(LONG), Ok(6));
        queue.push(&[10], Duration::ZERO);
        assert_eq!(written.recv_timeout(LONG), Ok(10));
    }
}
