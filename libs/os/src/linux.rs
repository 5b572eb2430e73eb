//! The implementation for Linux. `lib.rs` states what callers rely on.

use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use rustix::fs::{Advice, FallocateFlags, MemfdFlags, fadvise, fallocate, memfd_create};
use rustix::io::{Errno, ReadWriteFlags, preadv, preadv2};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{
    Pid, PidfdFlags, Signal, getpid, pidfd_open, pidfd_send_signal, set_child_subreaper,
    set_parent_process_death_signal,
};

/// The unit of times in `/proc/PID/stat`, which is the same on every architecture that Linux still has.
const TICK_MS: u64 = 10;

/// Refers to one process, even after its id is reused. The descriptor becomes readable when the process exits.
#[derive(Debug)]
pub struct ProcessHandle(OwnedFd);

impl ProcessHandle {
    /// Opens the process that has this id now, or returns `None` if that fails. Check the process's identity
    /// afterwards: until then, the id may pass to another process.
    #[must_use]
    pub fn open(pid: u32) -> Option<ProcessHandle> {
        let pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
        pidfd_open(pid, PidfdFlags::empty()).ok().map(ProcessHandle)
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// The process is gone, or this user may not signal it.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(pidfd_send_signal(&self.0, signal)?)
    }
}

impl AsFd for ProcessHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for ProcessHandle {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Returns when a process started, in clock ticks since boot, or `None` if it has exited.
#[must_use]
pub fn process_start_ticks(pid: u32) -> Option<u64> {
    StatLine(&read_stat(pid)?).start_ticks()
}

/// Returns a process's user and system time so far, or `None` if there is no such process.
#[must_use]
pub fn process_cpu_time(pid: u32) -> Option<Duration> {
    StatLine(&read_stat(pid)?).cpu_time()
}

/// Returns the id of each thread of a process, with the time that it has spent waiting for a processor.
#[must_use]
pub fn thread_cpu_waits(pid: u32) -> Vec<(u32, Duration)> {
    let with_wait = |entry: io::Result<fs::DirEntry>| {
        let entry = entry.ok()?;
        let thread: u32 = entry.file_name().to_str()?.parse().ok()?;

        // The fields are the nanoseconds on a processor and in the run queue, and the number of time slices.
        let times = fs::read_to_string(entry.path().join("schedstat")).ok()?;
        Some((thread, Duration::from_nanos(times.split(' ').nth(1)?.parse().ok()?)))
    };
    fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().filter_map(with_wait).collect()
}

/// Returns a process's resident memory that no file backs, or `None` if the system does not report it.
#[must_use]
pub fn process_memory_kib(pid: u32) -> Option<u64> {
    read_kib(&format!("/proc/{pid}/status"), "RssAnon:")
}

/// Returns a process's program and arguments, each followed by a zero byte, or `None` if they cannot be read. The
/// result is empty for a zombie, and for a moment after a program starts.
#[must_use]
pub fn process_command_line(pid: u32) -> Option<Vec<u8>> {
    fs::read(format!("/proc/{pid}/cmdline")).ok()
}

/// Returns a path to a process's working directory. If the process cannot be inspected, the path cannot be opened.
#[must_use]
pub fn process_working_directory(pid: u32) -> PathBuf {
    format!("/proc/{pid}/cwd").into()
}

/// Returns `(process, parent)` for every visible process that has a parent. The list is not an atomic snapshot.
#[must_use]
pub fn process_parents() -> Vec<(Pid, Pid)> {
    let with_parent = |entry: io::Result<fs::DirEntry>| {
        let entry = entry.ok()?;
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;

        // The name of an arbitrary program may not be UTF-8.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let parent = StatLine(&String::from_utf8_lossy(&stat)).parent()?;
        Some((pid, parent))
    };
    fs::read_dir("/proc").into_iter().flatten().filter_map(with_parent).collect()
}

fn read_stat(pid: u32) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/stat")).ok()
}

/// The content of `/proc/PID/stat`: `PID (NAME) STATE PARENT …`. The name may contain spaces and parentheses.
struct StatLine<'a>(&'a str);

impl StatLine<'_> {
    /// Parses a field after the name. Fields are numbered from 1, so the state is field 3.
    fn field<T: FromStr>(&self, number: usize) -> Option<T> {
        let (_, after_name) = self.0.rsplit_once(')')?;
        after_name.split_ascii_whitespace().nth(number - 3)?.parse().ok()
    }

    fn parent(&self) -> Option<Pid> {
        Pid::from_raw(self.field(4)?)
    }

    fn cpu_time(&self) -> Option<Duration> {
        let user: u64 = self.field(14)?;
        let system: u64 = self.field(15)?;
        Some(Duration::from_millis(user.checked_add(system)?.checked_mul(TICK_MS)?))
    }

    /// Returns `None` for a zombie or a dead process.
    fn start_ticks(&self) -> Option<u64> {
        let state: char = self.field(3)?;
        if matches!(state, 'Z' | 'X') { None } else { self.field(22) }
    }
}

/// Makes this process the parent of any descendant whose own parent exits. The caller must reap them.
///
/// # Errors
/// The system refuses the request.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Has this process killed when the thread that started it exits. The caller must then check that the parent has not
/// exited already.
///
/// # Errors
/// The system refuses the request.
pub fn die_with_parent() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Lets this process, and the programs that it runs, use transparent huge pages as the system's settings allow.
///
/// # Errors
/// The system refuses the request.
pub fn allow_huge_pages() -> io::Result<()> {
    Ok(rustix::thread::disable_transparent_huge_pages(false)?)
}

/// Returns a path with which this process can start its own program, even if the file has been replaced.
#[must_use]
pub fn running_executable() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

/// Returns true if this process is known to ignore the signal, as it does SIGHUP under `nohup`.
#[must_use]
pub fn is_signal_ignored(signal: Signal) -> bool {
    let mask = read_value("/proc/self/status", "SigIgn:");
    let mask = mask.and_then(|mask| u64::from_str_radix(&mask, 16).ok()).unwrap_or_default();

    // Bit 0 is signal 1.
    (mask >> (signal.as_raw() - 1)) & 1 == 1
}

/// Returns this process's resident memory that no file backs, or `None` if the system does not report it.
#[must_use]
pub fn anonymous_memory_kib() -> Option<u64> {
    read_kib("/proc/self/status", "RssAnon:")
}

/// Returns the machine's physical memory, or `None` if the system does not report it.
#[must_use]
pub fn machine_memory_bytes() -> Option<u64> {
    read_kib("/proc/meminfo", "MemTotal:").map(|kib| kib << 10)
}

/// Returns the rest of the line that starts with `label`, trimmed.
fn read_value(path: &str, label: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(label))?;
    Some(value.trim().to_owned())
}

fn read_kib(path: &str, label: &str) -> Option<u64> {
    read_value(path, label)?.strip_suffix(" kB")?.parse().ok()
}

/// Returns the memory limit of this process's container or service, if one is known. It may exceed the machine's memory.
#[must_use]
pub fn memory_limit_bytes() -> Option<u64> {
    let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
    cgroup_limit(&memberships, |path| fs::read_to_string(path).ok())
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, in version 1 or 2.
fn cgroup_limit(memberships: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let hierarchies = memberships.lines().filter_map(|line| match line.split_once(":memory:") {
        Some((_, path)) => Some(("/sys/fs/cgroup/memory", path, "memory.limit_in_bytes")),
        None => Some(("/sys/fs/cgroup", line.strip_prefix("0::")?, "memory.max")),
    });
    let files = hierarchies.flat_map(|(root, path, file)| {
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        groups.map(move |group| Path::new(root).join(group).join(file))
    });
    files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
}

/// The limit on the processor time of a container or service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuQuota {
    /// The limit, in thousandths of a processor.
    pub millicores: u32,
    /// The time for which the limit has stopped the processes so far.
    pub throttled: Duration,
}

/// Returns the quota of this process's container or service, if it has one.
#[must_use]
pub fn cpu_quota() -> Option<CpuQuota> {
    let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
    cgroup_quota(&memberships, |path| fs::read_to_string(path).ok())
}

/// Returns the lowest quota of this process's cgroup and its ancestors, in version 1 or 2.
fn cgroup_quota(memberships: &str, read: impl Fn(&Path) -> Option<String>) -> Option<CpuQuota> {
    let hierarchies = memberships.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        if controllers.is_empty() {
            return Some(("/sys/fs/cgroup", path));
        }
        controllers.split(',').any(|it| it == "cpu").then_some(("/sys/fs/cgroup/cpu", path))
    });
    let groups = hierarchies.flat_map(|(root, path)| {
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        groups.map(move |group| Path::new(root).join(group))
    });

    let quotas = groups.filter_map(|group| group_quota(|file| read(&group.join(file))));
    quotas.min_by_key(|quota| quota.millicores)
}

/// Parses the files of one cgroup. One without a quota has `max` or `-1` in its place.
fn group_quota(read: impl Fn(&str) -> Option<String>) -> Option<CpuQuota> {
    let version_1 = || Some([read("cpu.cfs_quota_us")?, read("cpu.cfs_period_us")?].join(" "));
    let limit = read("cpu.max").or_else(version_1)?;
    let mut numbers = limit.split_ascii_whitespace().map(|it| it.parse::<u64>().ok());
    let (quota_us, period_us) = (numbers.next()??, numbers.next()??);

    let stat = read("cpu.stat")?;
    let counter = |label: &str| -> Option<u64> {
        stat.lines().find_map(|line| line.strip_prefix(label))?.parse().ok()
    };
    let summed_us =
        counter("throttled_usec ").or_else(|| Some(counter("throttled_time ")? / 1_000))?;

    // The kernel sums the time over all processors, so it can exceed the length of the throttled periods.
    let throttled_us = summed_us.min(counter("nr_throttled ")?.saturating_mul(period_us));
    let millicores = u32::try_from(quota_us.saturating_mul(1_000).checked_div(period_us)?).ok()?;
    Some(CpuQuota { millicores, throttled: Duration::from_micros(throttled_us) })
}

/// A named lock among the processes that share a loopback interface. Dropping it or exiting releases it.
///
/// The lock is an abstract socket, which belongs to the network namespace and leaves no file behind.
#[derive(Debug)]
pub struct MachineLock(#[expect(dead_code, reason = "held for its drop")] UnixListener);

impl MachineLock {
    /// Takes the lock, or returns `None` if it is held.
    ///
    /// # Errors
    /// The name is longer than 107 bytes, or the system refuses the request.
    pub fn try_acquire(name: &str) -> io::Result<Option<MachineLock>> {
        match UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?) {
            Ok(listener) => Ok(Some(MachineLock(listener))),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the process that holds the lock, if that can be determined.
    #[must_use]
    pub fn holder(name: &str) -> Option<Pid> {
        let address = SocketAddr::from_abstract_name(name).ok()?;
        let stream = UnixStream::connect_addr(&address).ok()?;
        socket_peercred(&stream).ok().map(|credentials| credentials.pid)
    }
}

/// A file in memory that passes a secret to other processes of the same user.
#[derive(Debug)]
pub struct SecretFile(File);

impl SecretFile {
    /// Creates an empty file. The name is only a label for diagnostics.
    ///
    /// # Errors
    /// The system refuses the request, for example because no descriptor is left.
    pub fn create(name: &str) -> io::Result<SecretFile> {
        Ok(SecretFile(memfd_create(name, MemfdFlags::CLOEXEC)?.into()))
    }

    /// Replaces the content. A concurrent reader may see a torn copy, but only if the bytes differ from the old ones.
    ///
    /// # Errors
    /// The system is out of memory.
    pub fn overwrite(&self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, 0)?;
        self.0.set_len(bytes.len() as u64)
    }

    /// Returns the path for other processes, which is valid until this value is dropped.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()).into()
    }
}

/// Extends a shorter file to `size` bytes, and reserves the disk space if the file system supports that.
///
/// # Errors
/// The disk is full, or the file cannot be written.
pub fn reserve_space(file: &File, size: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, size) {
        Err(Errno::OPNOTSUPP) => file.set_len(size),
        reserved => Ok(reserved?),
    }
}

/// Drops a file from the page cache. Sync the file first, because dirty pages stay.
///
/// # Errors
/// The system refuses the request, for example for a pipe.
pub fn drop_cached_pages(file: &File) -> io::Result<()> {
    Ok(fadvise(file, 0, None, Advice::DontNeed)?)
}

/// Fills buffers, in order, from a file's pages in the page cache. Returns false if some are not there, or on any error,
/// which an ordinary read then reports.
#[must_use]
pub fn read_cached(file: &File, buffers: &mut [IoSliceMut<'_>], offset: u64) -> bool {
    let length = buffers.iter().map(|buffer| buffer.len()).sum();
    preadv2(file, buffers, offset, ReadWriteFlags::NOWAIT) == Ok(length)
}

/// Returns false if the file's file system refuses [`read_cached`], as tmpfs does.
#[must_use]
pub fn supports_cached_reads(file: &File) -> bool {
    let mut byte = [0];
    let buffers = &mut [IoSliceMut::new(&mut byte)];
    preadv2(file, buffers, 0, ReadWriteFlags::NOWAIT) != Err(Errno::OPNOTSUPP)
}

/// As [`read_cached`], but waits for the disk.
#[must_use]
pub fn read_scattered(file: &File, buffers: &mut [IoSliceMut<'_>], offset: u64) -> bool {
    let length = buffers.iter().map(|buffer| buffer.len()).sum();
    preadv(file, buffers, offset) == Ok(length)
}

/// Begins to read a part of a file into the page cache, so that the disk can work on several parts at once. Errors are
/// left to the read that follows.
pub fn read_ahead(file: &File, offset: u64, length: NonZeroU64) {
    let _ = fadvise(file, offset, Some(length), Advice::WillNeed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_with_spaces_and_parentheses_does_not_shift_the_fields() {
        let stat = "7 (a ) b) S 1 7 7 0 -1 4194560 99 0 0 0 250 31 0 0 20 0 9 0 80 1 2 3";
        assert_eq!(StatLine(stat).cpu_time(), Some(Duration::from_millis(2_810)));
        let old = stat.replace(" 250 31 ", " 5000000000 0 ");
        assert_eq!(StatLine(&old).cpu_time(), Some(Duration::from_secs(50_000_000)));
        assert_eq!(StatLine("7 (a) S 1").cpu_time(), None);
        assert_eq!(StatLine("").cpu_time(), None);
    }

    #[test]
    fn the_start_time_is_found_behind_any_command_name() {
        let rest = "S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20";
        assert_eq!(StatLine(&format!("17 (plinth) {rest}")).start_ticks(), Some(4711));
        assert_eq!(StatLine(&format!("17 (a) b) (c) {rest}")).start_ticks(), Some(4711));
        assert_eq!(
            StatLine(&format!("17 (plinth) {}", rest.replacen('S', "Z", 1))).start_ticks(),
            None
        );
        assert_eq!(StatLine("17 (plinth) S 1").start_ticks(), None);
        assert_eq!(StatLine("").start_ticks(), None);
    }

    #[test]
    fn the_lowest_limit_of_the_cgroup_and_its_ancestors_applies() {
        let read = |path: &Path| match path.to_str()? {
            "/sys/fs/cgroup/a/b/memory.max" => Some("max\n".to_owned()),
            "/sys/fs/cgroup/a/memory.max" => Some("2000\n".to_owned()),
            // A container sees its own cgroup at the root, whatever path it is told.
            "/sys/fs/cgroup/memory/memory.limit_in_bytes" => Some("1000\n".to_owned()),
            _ => None,
        };
        assert_eq!(cgroup_limit("0::/a/b\n", read), Some(2_000));
        assert_eq!(cgroup_limit("4:memory:/docker/1\n0::/\n", read), Some(1_000));
        assert_eq!(cgroup_limit("0::/other\n", read), None);
    }

    #[test]
    fn the_lowest_quota_applies_with_its_throttled_time() {
        let read = |path: &Path| {
            let content = match path.to_str()?.strip_prefix("/sys/fs/cgroup/")? {
                "a/b/cpu.max" => "max 100000\n",
                "a/cpu.max" => "50000 100000\n",
                "a/cpu.stat" => "nr_throttled 10\nthrottled_usec 700000\n",
                "cpu/cpu.cfs_quota_us" => "-1\n",
                "cpu/c/cpu.cfs_quota_us" => "2000\n",
                "cpu/cpu.cfs_period_us" | "cpu/c/cpu.cfs_period_us" => "100000\n",
                "cpu/c/cpu.stat" => "nr_throttled 10\nthrottled_time 4000000000\n",
                _ => return None,
            };
            Some(content.to_owned())
        };
        let quota =
            |millicores, ms| Some(CpuQuota { millicores, throttled: Duration::from_millis(ms) });

        assert_eq!(cgroup_quota("0::/a/b\n", read), quota(500, 700));
        assert_eq!(cgroup_quota("3:cpuset:/\n2:cpu,cpuacct:/c\n0::/\n", read), quota(20, 1_000));
        assert_eq!(cgroup_quota("3:cpuset:/c\n2:cpu:/\n0::/\n", read), None);
    }

    #[test]
    fn the_status_of_this_process_is_read() {
        assert!(process_parents().contains(&(getpid(), rustix::process::getppid().unwrap())));
        assert!(anonymous_memory_kib().unwrap() < machine_memory_bytes().unwrap() / 1_024);

        // Rust's runtime ignores SIGPIPE, and nothing can ignore SIGKILL.
        assert!(is_signal_ignored(Signal::PIPE));
        assert!(!is_signal_ignored(Signal::KILL));
    }
}
