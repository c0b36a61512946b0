//! A bounded queue of log lines for a writer thread, so that a stalled disk or pipe cannot block a
//! server.
//!
//! A server's own log is written line by line ([`LineQueue::start`]), and callers wait briefly for
//! their line. As long as the output works, a line is therefore written before its effects are
//! visible, and before the process ends. Access and audit logs are written in batches (`line_log`),
//! and their callers never wait.

use std::{
    collections::VecDeque,
    io, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// The lines that are not written yet.
pub struct LineQueue {
    /// New lines are dropped while at least this many bytes are queued.
    bytes_max: usize,
    state: Mutex<QueueState>,
    line_added: Condvar,
    line_written: Condvar,
}

#[derive(Default)]
struct QueueState {
    /// The text of all queued lines. One buffer avoids an allocation for each request.
    bytes: VecDeque<u8>,
    /// The time at which each line was added, and its length in bytes.
    lines: VecDeque<(Instant, usize)>,
    /// The number of lines that the thread of `start` has written. Batches are not counted, because
    /// no caller waits for them.
    written_count: u64,
    /// The number of lines dropped since the last report.
    dropped_count: u64,
    is_closed: bool,
}

impl LineQueue {
    pub(crate) fn new(bytes_max: usize) -> Arc<LineQueue> {
        Arc::new(LineQueue {
            bytes_max,
            state: Mutex::default(),
            line_added: Condvar::new(),
            line_written: Condvar::new(),
        })
    }

    /// Starts a thread that passes each line to `write`. Once it has caught up, `report_dropped`
    /// gets the number of dropped lines.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(
        bytes_max: usize,
        write: impl Fn(&[u8]) + Send + 'static,
        report_dropped: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Arc<LineQueue>> {
        let queue = LineQueue::new(bytes_max);
        let writer_queue = queue.clone();

        let builder = std::thread::Builder::new().name("log".to_owned());
        builder.spawn(move || {
            while let Some(line) = writer_queue.wait_for_oldest() {
                write(&line);
                if let Some(dropped) = writer_queue.remove_oldest() {
                    report_dropped(dropped);
                }
            }
        })?;
        Ok(queue)
    }

    /// Adds a line, and waits for it as [`LineQueue::flush`] does. Returns false if the queue is
    /// full and the line was dropped.
    pub fn push(&self, line: &[u8], timeout: Duration) -> bool {
        let mut state = self.state.lock();
        if state.bytes.len() >= self.bytes_max {
            state.dropped_count += 1;
            return false;
        }

        state.bytes.extend(line);
        state.lines.push_back((Instant::now(), line.len()));
        self.line_added.notify_one();

        if !timeout.is_zero() {
            self.wait_until_written(state, timeout);
        }
        true
    }

    /// Waits until all lines so far are written, or the oldest has waited for `timeout`. If the
    /// output is stalled, later calls therefore return immediately.
    pub fn flush(&self, timeout: Duration) {
        self.wait_until_written(self.state.lock(), timeout);
    }

    /// Lets the writer end once the queue is empty.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.line_added.notify_one();
    }

    /// Waits for lines, and removes all of them. Also returns the number of dropped lines. `None`
    /// once the queue is closed and empty.
    pub(crate) fn take_batch(&self) -> Option<(Vec<u8>, u64)> {
        let mut state = self.wait_for_lines()?;
        state.lines = VecDeque::new();
        let batch = Vec::from(mem::take(&mut state.bytes));
        Some((batch, mem::take(&mut state.dropped_count)))
    }

    fn wait_until_written(&self, mut state: MutexGuard<'_, QueueState>, timeout: Duration) {
        let Some(deadline) = state.lines.front().map(|(added_at, _)| *added_at + timeout) else {
            return;
        };

        let target_count = state.written_count + state.lines.len() as u64;
        self.line_written.wait_while_until(
            &mut state,
            |state| state.written_count < target_count,
            deadline,
        );
    }

    /// Returns `None` once the queue is closed and empty.
    fn wait_for_lines(&self) -> Option<MutexGuard<'_, QueueState>> {
        let mut state = self.state.lock();
        self.line_added.wait_while(&mut state, |state| {
            state.lines.is_empty() && !state.is_closed
        });
        (!state.lines.is_empty()).then_some(state)
    }

    /// Copies the oldest line, which stays in the queue while it is being written.
    fn wait_for_oldest(&self) -> Option<Vec<u8>> {
        let state = self.wait_for_lines()?;
        let (_, length) = state.lines[0];
        Some(state.bytes.range(..length).copied().collect())
    }

    /// Removes the line that was just written. If the queue is now empty and lines were dropped,
    /// returns their number and resets it.
    fn remove_oldest(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let (_, length) = state.lines.pop_front()?;
        state.bytes.drain(..length);
        state.written_count += 1;
        self.line_written.notify_all();

        (state.lines.is_empty() && state.dropped_count > 0)
            .then(|| mem::take(&mut state.dropped_count))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const CAPACITY_BYTES: usize = 4 << 20;
    const LONG_TIMEOUT: Duration = Duration::from_secs(600);

    #[test]
    fn a_line_is_written_before_its_caller_continues() {
        let (output, written) = mpsc::channel();
        let queue = LineQueue::start(
            CAPACITY_BYTES,
            move |line| output.send(line.to_vec()).unwrap(),
            |_| {},
        )
        .unwrap();

        for line in [b"one", b"two"] {
            queue.push(line, LONG_TIMEOUT);
            assert_eq!(written.try_recv().unwrap(), line);
        }
    }

    #[test]
    fn stalled_output_drops_newest_lines_and_reports_their_count() {
        let (output, written) = mpsc::sync_channel(0);
        let (report, reported) = mpsc::channel();
        let queue = LineQueue::start(
            CAPACITY_BYTES,
            move |line| output.send(line[0]).unwrap(),
            move |lines| report.send(lines).unwrap(),
        )
        .unwrap();

        for number in 0..10 {
            queue.push(&vec![number; CAPACITY_BYTES / 4], Duration::from_millis(1));
        }
        assert_eq!(written.iter().take(4).collect::<Vec<_>>(), [0, 1, 2, 3]);
        assert_eq!(reported.recv_timeout(LONG_TIMEOUT), Ok(6));

        queue.push(&[10], Duration::ZERO);
        assert_eq!(written.recv_timeout(LONG_TIMEOUT), Ok(10));
    }
}
