//! Reads the memory and CPU limits of this process, its usage of them, and TCP retransmission
//! counts.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use sysinfo::{MemoryRefreshKind, RefreshKind, System};

const CGROUP_MOUNT: &str = "/sys/fs/cgroup";
/// The files with a limit for memory, of cgroups v2 and v1.
const MEMORY_LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// The files to read. They are located once, but read for each sample, because their values can
/// change.
static SOURCES: LazyLock<ResourceSources> = LazyLock::new(ResourceSources::discover);

/// The resource usage and limits of the process at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct Resources {
    /// Resident memory.
    pub memory_bytes: Option<u64>,
    /// The lowest limit of the process's cgroups, or the memory of the machine.
    pub memory_limit_bytes: Option<u64>,
    /// The number of periods so far in which the process ran under a cgroup CPU limit.
    pub cpu_periods: u64,
    /// The number of those periods in which the process reached the limit.
    pub throttled_periods: u64,
    /// The TCP segments that the machine or container has sent so far.
    pub sent_segments: u64,
    /// The TCP segments that were retransmitted.
    pub resent_segments: u64,
}

struct ResourceSources {
    machine_memory_bytes: u64,
    memory_limit_files: Vec<PathBuf>,
    cpu_stat_files: Vec<PathBuf>,
}

impl ResourceSources {
    fn discover() -> ResourceSources {
        let proc_cgroup = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        ResourceSources::from_cgroup_dirs(&cgroup_dirs(Path::new(CGROUP_MOUNT), &proc_cgroup))
    }

    fn from_cgroup_dirs(groups: &[PathBuf]) -> ResourceSources {
        let existing_files = |names: &[&str]| {
            let paths = groups
                .iter()
                .flat_map(|dir| names.iter().map(|name| dir.join(name)));
            paths.filter(|path| path.exists()).collect()
        };

        let ram = RefreshKind::nothing().with_memory(MemoryRefreshKind::nothing().with_ram());
        let system = System::new_with_specifics(ram);
        ResourceSources {
            machine_memory_bytes: system.map_or(0, |system| system.total_memory()),
            memory_limit_files: existing_files(&MEMORY_LIMIT_FILES),
            cpu_stat_files: existing_files(&["cpu.stat"]),
        }
    }

    fn memory_limit_bytes(&self) -> Option<u64> {
        let limits = self
            .memory_limit_files
            .iter()
            .filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok());
        limits
            .chain([self.machine_memory_bytes])
            .filter(|bytes| *bytes > 0)
            .min()
    }
}

/// Samples the resource usage and limits of this process.
pub(crate) fn sample_process() -> Resources {
    let stats = SOURCES
        .cpu_stat_files
        .iter()
        .filter_map(|path| fs::read_to_string(path).ok());
    // Of the nested cgroups, use the one that was throttled most often.
    let (throttled_periods, cpu_periods) = stats
        .filter_map(|stat| parse_throttling(&stat))
        .max()
        .unwrap_or_default();
    let snmp = fs::read_to_string("/proc/self/net/snmp").unwrap_or_default();

    Resources {
        sent_segments: tcp_counter(&snmp, "OutSegs").unwrap_or(0),
        resent_segments: tcp_counter(&snmp, "RetransSegs").unwrap_or(0),
        memory_bytes: resident_bytes(),
        memory_limit_bytes: memory_limit_bytes(),
        cpu_periods,
        throttled_periods,
    }
}

/// The lowest limit of the process's cgroups, or the memory of the machine.
pub(crate) fn memory_limit_bytes() -> Option<u64> {
    SOURCES.memory_limit_bytes()
}

/// How many more files can be created in a directory; `None` if its file system has no such limit.
pub(crate) fn free_inodes(dir: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    (stat.f_files > 0).then_some(stat.f_favail)
}

/// The directories of the cgroups in `/proc/self/cgroup`, and of those above them. In a container,
/// only the uppermost may exist.
fn cgroup_dirs(mount: &Path, proc_cgroup: &str) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for line in proc_cgroup.lines() {
        let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else {
            continue;
        };

        // With cgroups v2, the list of controllers is empty.
        if controllers
            .split(',')
            .any(|name| matches!(name, "" | "cpu" | "memory"))
        {
            let root = mount.join(controllers);
            let ancestors = Path::new(path.trim_start_matches('/')).ancestors();
            dirs.extend(ancestors.map(|group| root.join(group)));
        }
    }
    dirs
}

/// The number of throttled periods and the total number of periods in a `cpu.stat`.
fn parse_throttling(stat: &str) -> Option<(u64, u64)> {
    let field = |name: &str| {
        stat.lines()
            .find_map(|line| line.strip_prefix(name)?.parse().ok())
    };
    field("nr_throttled ").zip(field("nr_periods "))
}

/// Reads a TCP counter from the text of `/proc/self/net/snmp`, in which each protocol has a line of
/// names, and one of values.
fn tcp_counter(snmp: &str, name: &str) -> Option<u64> {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Tcp: "));
    let names = lines.next()?.split(' ');
    let values = lines.next()?.split(' ');
    let (_, value) = names.zip(values).find(|(field, _)| *field == name)?;
    value.parse().ok()
}

/// Resident memory of this process.
#[cfg(target_os = "linux")]
fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    // The second field is the resident set size in pages.
    let pages: u64 = statm.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

/// Resident memory of this process.
#[cfg(not(target_os = "linux"))]
fn resident_bytes() -> Option<u64> {
    use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

    let pid = sysinfo::get_current_pid().ok()?;
    let mut system = System::new().ok()?;
    let memory = ProcessRefreshKind::nothing().with_memory();
    let remove_dead_processes = false;
    system.refresh_processes_specifics(
        ProcessesToUpdate::Some(&[pid]),
        remove_dead_processes,
        memory,
    );
    Some(system.process(pid)?.memory())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_of_tcp_are_found_by_name() {
        let snmp = "Ip: OutSegs\nIp: 1\nTcp: MaxConn OutSegs RetransSegs\nTcp: -1 900 7\n";
        let counters = ["OutSegs", "RetransSegs", "Other"].map(|name| tcp_counter(snmp, name));
        assert_eq!(counters, [Some(900), Some(7), None]);
    }

    /// A systemd unit has its limit in its own group, and the root group has none.
    #[test]
    fn memory_limit_is_the_lowest_of_the_cgroup_and_its_parents() {
        let mount = tempfile::tempdir().unwrap();
        let set_limit = |group: &str, limit: &str| {
            let dir = mount.path().join(group);
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("memory.max"), limit).unwrap();
        };
        set_limit("system.slice", "max\n");
        set_limit("system.slice/node.service", "3000\n");
        set_limit("system.slice/other.service", "1000\n");

        let sources = ResourceSources::from_cgroup_dirs(&cgroup_dirs(
            mount.path(),
            "0::/system.slice/node.service\n",
        ));
        assert_eq!(sources.memory_limit_bytes(), Some(3000));

        set_limit("system.slice", "2000\n");
        assert_eq!(sources.memory_limit_bytes(), Some(2000));
    }

    #[test]
    fn both_versions_of_cgroups_are_read() {
        let expected = |dirs: &[&str]| -> Vec<_> {
            dirs.iter()
                .map(|dir| Path::new(CGROUP_MOUNT).join(dir))
                .collect()
        };
        let groups = |proc_cgroup| cgroup_dirs(Path::new(CGROUP_MOUNT), proc_cgroup);
        assert_eq!(groups("0::/a/b:c\n"), expected(&["a/b:c", "a", ""]));

        let cgroup_v1 = "5:pids:/a\n4:memory:/a\n3:cpu,cpuacct:/\n";
        assert_eq!(
            groups(cgroup_v1),
            expected(&["memory/a", "memory", "cpu,cpuacct"])
        );

        assert_eq!(
            parse_throttling("usage_usec 9\nnr_periods 40\nnr_throttled 7\n"),
            Some((7, 40))
        );
        assert_eq!(parse_throttling("usage_usec 9\n"), None);
    }
}
