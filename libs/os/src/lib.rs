//! The calls to the operating system that POSIX does not cover. Only Linux is implemented.
//!
//! Other crates make portable calls themselves, and `cargo xtask tidy` refuses Linux-only ones there. A port adds a file
//! beside `linux.rs` with the same items and signatures, and selects it below. The tables say what it must guarantee.
//!
//! # Other processes
//!
//! | item | guarantee |
//! |---|---|
//! | [`ProcessHandle`] | Works for processes that are not children. Never signals a later process with the same id. The descriptor becomes readable when the process exits, and stays so. |
//! | [`process_start_ticks`] | Constant for a process, even if the clock is set, and different for a later process with the same id. `None` for a zombie. The unit is free, but the foreman stores the value. |
//! | [`process_cpu_time`] | Includes all threads and no children. Accurate to 10 ms. |
//! | [`thread_cpu_waits`] | Counts only the time in which a thread could run. Thread ids are unique across processes. Empty on a system that does not measure it. |
//! | [`process_memory_kib`] | Excludes mapped files. |
//! | [`process_command_line`] | Keeps the bytes and boundaries of the arguments. |
//! | [`process_working_directory`] | Leads to the directory even if that was renamed after the process started. |
//! | [`process_parents`] | Includes every process of this user that exists throughout the call. |
//!
//! # This process
//!
//! | item | guarantee |
//! |---|---|
//! | [`adopt_orphans`] | A descendant whose parent exits remains a descendant in [`process_parents`]. |
//! | [`die_with_parent`] | Survives `exec` of an unprivileged program, and works if the parent gets SIGKILL. Otherwise a command could outlive its `plinth lock`. |
//! | [`allow_huge_pages`] | Survives `exec`. Does nothing on a system where the allocator cannot turn them off for a process. |
//! | [`running_executable`] | Starts this same program, even if an upgrade has replaced its file. |
//! | [`is_signal_ignored`] | Does not change how the signal is handled. |
//! | [`anonymous_memory_kib`] | Excludes mapped files. Cheap enough for 20 calls a second. |
//!
//! # The machine
//!
//! | item | guarantee |
//! |---|---|
//! | [`machine_memory_bytes`] | Excludes swap. |
//! | [`memory_limit_bytes`] | The lowest limit that applies. Always `None` on a system without such limits. |
//! | [`cpu_quota`] | The lowest quota that applies. Always `None` on a system without quotas. |
//! | [`MachineLock`] | Excludes every process that shares the loopback interface, whatever its user or file system. Ends with its holder, even after SIGKILL. Programs that the holder starts do not inherit it. |
//!
//! # Files
//!
//! | item | guarantee |
//! |---|---|
//! | [`SecretFile`] | Is in no directory on a disk, and ends with this process. Other processes of this user can open its path; other unprivileged users cannot. |
//! | [`reserve_space`] | The file has the size, and its new part reads as zeros. If the file system can reserve space, a full disk fails this call instead of a later write. |
//! | [`drop_cached_pages`] | Later reads return what is on the disk, and not pages whose sync has failed. Durability depends on this. |
//! | [`read_cached`] | Never waits for the disk. May always return false, which only makes reads slower. |
//! | [`supports_cached_reads`] | False if `read_cached` always fails for the file. A wrong result only makes reads slower. |
//! | [`read_scattered`] | Returns true only if it has filled all buffers. |
//! | [`read_ahead`] | May do nothing, which only makes reads slower. |

#[cfg(target_os = "linux")]
mod linux;

#[cfg(target_os = "linux")]
pub use linux::{
    CpuQuota, MachineLock, ProcessHandle, SecretFile, adopt_orphans, allow_huge_pages,
    anonymous_memory_kib, cpu_quota, die_with_parent, drop_cached_pages, is_signal_ignored,
    machine_memory_bytes, memory_limit_bytes, process_command_line, process_cpu_time,
    process_memory_kib, process_parents, process_start_ticks, process_working_directory,
    read_ahead, read_cached, read_scattered, reserve_space, running_executable,
    supports_cached_reads, thread_cpu_waits,
};

#[cfg(not(target_os = "linux"))]
compile_error!(
    "Plinth supports only Linux; to port it, implement the interface that libs/os/src/lib.rs describes"
);
