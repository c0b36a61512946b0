//! Metrics of this process from the operating system, with the names that Prometheus clients
//! usually use.
//!
//! The values are read from `/proc` at each scrape. If that fails, a gauge keeps its last value.

use std::fs;

use metrics::Gauge;

use crate::telemetry::catalog;

/// The unit of `utime` and `stime`. Linux always reports 100 ticks per second, whatever the kernel
/// uses internally.
const TICKS_PER_SECOND: f64 = 100.0;

/// Handles of the process's metrics.
pub(super) struct ProcessGauges {
    resident_memory: Gauge,
    virtual_memory: Gauge,
    /// Both file descriptor metrics are exported twice: under Prometheus's name and under etcd's.
    open_fds: [Gauge; 2],
    max_fds: [Gauge; 2],
}

impl ProcessGauges {
    pub(super) fn new() -> ProcessGauges {
        ProcessGauges {
            resident_memory: catalog::PROCESS_RESIDENT_MEMORY_BYTES.handle(),
            virtual_memory: catalog::PROCESS_VIRTUAL_MEMORY_BYTES.handle(),
            open_fds: [
                catalog::PROCESS_OPEN_FDS.handle(),
                catalog::OS_FD_USED.handle(),
            ],
            max_fds: [
                catalog::PROCESS_MAX_FDS.handle(),
                catalog::OS_FD_LIMIT.handle(),
            ],
        }
    }

    /// Updates the metrics.
    pub(super) fn update(&self) {
        if let Ok(status) = fs::read_to_string("/proc/self/status") {
            set_if_known(
                &self.resident_memory,
                parse_kib_field_as_bytes(&status, "VmRSS:"),
            );
            set_if_known(
                &self.virtual_memory,
                parse_kib_field_as_bytes(&status, "VmSize:"),
            );
        }
        if let Ok(limits) = fs::read_to_string("/proc/self/limits") {
            let max = soft_limit(&limits, "Max open files");
            self.max_fds
                .iter()
                .for_each(|gauge| set_if_known(gauge, max));
        }

        // Do not count the file descriptor that is opened to read the directory.
        let open = fs::read_dir("/proc/self/fd").ok();
        let open = open.map(|fds| fds.count().saturating_sub(1) as f64);
        self.open_fds
            .iter()
            .for_each(|gauge| set_if_known(gauge, open));
    }
}

/// The counter of CPU time as text, because those of a recorder cannot hold fractions. Empty if the
/// time is unknown: a 0 would look like a restart.
pub(super) fn render_cpu_time() -> String {
    let name = catalog::PROCESS_CPU.name();
    let info = catalog::METRICS.iter().find(|info| info.name == name);
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let (Some(info), Some(seconds)) = (info, cpu_seconds(&stat)) else {
        return String::new();
    };

    let (help, kind) = (info.help, info.kind.as_str());
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {seconds}\n\n")
}

fn set_if_known(gauge: &Gauge, value: Option<f64>) {
    if let Some(value) = value {
        gauge.set(value);
    }
}

fn parse_kib_field_as_bytes(status: &str, name: &str) -> Option<f64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: f64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024.0)
}

fn soft_limit(limits: &str, name: &str) -> Option<f64> {
    limits
        .lines()
        .find_map(|line| line.strip_prefix(name))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

/// User and system time. The command name in parentheses can contain anything, so the fields are
/// counted from the last closing parenthesis.
fn cpu_seconds(stat: &str) -> Option<f64> {
    // `utime` and `stime` are the 12th and 13th fields after the command name.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut next_ticks = || fields.next()?.parse::<f64>().ok();
    Some((next_ticks()? + next_ticks()?) / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_fields_are_parsed() {
        assert_eq!(
            parse_kib_field_as_bytes("VmSize:\t  20 kB\nVmRSS:\t   3 kB\n", "VmRSS:"),
            Some(3072.0)
        );
        assert_eq!(
            parse_kib_field_as_bytes("VmSize:\t  20 kB\n", "VmRSS:"),
            None
        );

        let limits = "Max processes  5  6  processes\nMax open files            1024                 4096                 files\n";
        assert_eq!(soft_limit(limits, "Max open files"), Some(1024.0));
        assert_eq!(
            soft_limit("Max open files  unlimited unlimited", "Max open files"),
            None
        );

        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 1 2 3 4 150 50 0 0 20 0 1 0 9";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(cpu_seconds("nonsense"), None);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn this_process_has_memory_and_descriptors() {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        assert!(parse_kib_field_as_bytes(&status, "VmRSS:").unwrap() > 100_000.0);
        assert!(
            soft_limit(
                &fs::read_to_string("/proc/self/limits").unwrap(),
                "Max open files"
            )
            .is_none_or(|max| max > 0.0)
        );
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn cpu_time_is_a_counter() {
        let text = render_cpu_time();
        let start = "# TYPE process_cpu_seconds_total counter\nprocess_cpu_seconds_total ";
        let (_, seconds) = text.split_once(start).unwrap();
        assert!(seconds.trim_end().parse::<f64>().is_ok(), "{text}");
    }
}
