//! Golden tests of `Engine`: each script in `tests/engine/` runs on all engines, and all must give
//! the same answers.

use std::{error::Error, fmt::Write as _, ops::Bound, path::Path};

use bytes::Bytes;
use goldenscript::{Argument, Command, Context};
use kv_store::{Batch, Engine, MemEngine, SledEngine, SledOptions, ValueLog};

struct Runner {
    /// `None` only while it is being opened.
    engine: Option<Box<dyn Engine>>,
    /// The directory of an engine that can be reopened, and the function that opens it.
    storage: Option<(tempfile::TempDir, OpenEngine)>,
}

type OpenEngine = fn(&Path) -> Box<dyn Engine>;

impl Runner {
    fn mem() -> Self {
        Self {
            engine: Some(Box::new(MemEngine::default())),
            storage: None,
        }
    }

    fn sled() -> Self {
        Runner::on_disk(|dir| {
            Box::new(SledEngine::open(dir, &SledOptions::default()).expect("opens"))
        })
    }

    /// The engine that nodes use: values are in append-only files, and sled holds their locations.
    fn value_log() -> Self {
        Runner::on_disk(|dir| {
            Box::new(ValueLog::open(dir, &SledOptions::default()).expect("opens"))
        })
    }

    fn on_disk(open: OpenEngine) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut runner = Self {
            engine: None,
            storage: Some((dir, open)),
        };
        runner.reopen();
        runner
    }

    fn reopen(&mut self) {
        if let Some((dir, open)) = &self.storage {
            // Close the old engine before its directory is opened again.
            self.engine = None;
            self.engine = Some(open(dir.path()));
        }
    }

    fn engine(&self) -> &dyn Engine {
        self.engine.as_deref().expect("open")
    }

    /// An argument `key=value` is a put, and a bare `key` is a deletion.
    fn parse_batch(&self, command: &Command) -> Batch {
        let mut batch = Batch::default();
        for arg in &command.args {
            match arg {
                Argument::KeyValue(key, value) => batch.put(parse_bytes(key), parse_bytes(value)),
                Argument::Positional(key) => batch.delete(parse_bytes(key)),
                other => panic!("not a write: {other}"),
            }
        }
        batch
    }

    /// Writes `count` pairs with keys of four digits and values of `size` bytes in one batch.
    fn fill(&self, command: &Command) -> Result<(), Box<dyn Error>> {
        let mut args = command.consume_args();
        let count: usize = args.take_key("count").ok_or("count?")?.parse()?;
        let size: usize = args.take_key("size").ok_or("size?")?.parse()?;
        args.reject_next()?;

        let mut batch = Batch::default();
        for i in 0..count {
            batch.put(
                Bytes::from(format!("{i:04}")),
                Bytes::from(vec![b'x'; size]),
            );
        }
        Ok(self.engine().batch(&batch)?)
    }

    /// `scan` prints every pair of the range, `count` a summary of them, `last` the last one.
    fn run_range_command(&self, command: &Command) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let from = args.take_key("from");
        let to = args.take_key("to");
        let after = args.take_key("after");
        let through = args.take_key("through");
        args.reject_next()?;

        // `from` and `through` are inclusive, while `after` and `to` are exclusive.
        let lower = bound(from, after);
        let upper = bound(through, to);
        let pairs = match command.name.as_str() {
            "last" => self.engine().last((lower, upper))?.into_iter().collect(),
            _ => self
                .engine()
                .scan((lower, upper))
                .collect::<Result<Vec<_>, _>>()?,
        };

        let mut out = String::new();
        if command.name == "count" {
            assert!(
                pairs.windows(2).all(|pair| pair[0].0 < pair[1].0),
                "in key order"
            );
            let bytes: usize = pairs.iter().map(|(_, value)| value.len()).sum();
            writeln!(out, "{} pairs, {bytes} bytes of values", pairs.len())?;
        } else {
            for (key, value) in pairs {
                writeln!(out, "{}={}", key.escape_ascii(), value.escape_ascii())?;
            }
        }
        Ok(out)
    }
}

/// The bytes of a string in a script: `\xNN` is one byte, so that keys need not be text.
fn parse_bytes(text: &str) -> Bytes {
    Bytes::from(
        text.chars()
            .map(|c| u8::try_from(u32::from(c)).expect("Latin-1"))
            .collect::<Vec<u8>>(),
    )
}

fn bound<'a>(included: Option<&'a str>, excluded: Option<&'a str>) -> Bound<&'a [u8]> {
    match (included, excluded) {
        (Some(key), _) => Bound::Included(key.as_bytes()),
        (None, Some(key)) => Bound::Excluded(key.as_bytes()),
        (None, None) => Bound::Unbounded,
    }
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        match command.name.as_str() {
            "batch" => self.engine().batch(&self.parse_batch(command))?,
            "fill" => self.fill(command)?,
            "sync" => self.engine().sync()?,
            "reopen" => self.reopen(),
            "scan" | "count" | "last" => return self.run_range_command(command),
            "get" => {
                let key = command.consume_args().next_pos().ok_or("key?")?;
                return Ok(match self.engine().get(&parse_bytes(key))? {
                    Some(value) => format!("{}\n", value.escape_ascii()),
                    None => "none\n".to_owned(),
                });
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        Ok(String::new())
    }
}

/// Defines a module for each script, with one test per engine.
macro_rules! golden_tests {
    ($($script:ident),*) => { $(mod $script {
        use super::*;
        #[test]
        fn mem() {
            goldenscript::run(&mut Runner::mem(), concat!("tests/engine/", stringify!($script))).expect("runs");
        }
        #[test]
        fn sled() {
            goldenscript::run(&mut Runner::sled(), concat!("tests/engine/", stringify!($script))).expect("runs");
        }
        #[test]
        fn value_log() {
            goldenscript::run(&mut Runner::value_log(), concat!("tests/engine/", stringify!($script))).expect("runs");
        }
    })* };
}

golden_tests!(points, scans, batches);
