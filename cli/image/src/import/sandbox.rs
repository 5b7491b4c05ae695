//! Confines a program that parses an untrusted image, in case the image takes control of it.
//!
//! Landlock limits the files that it opens. A seccomp filter allows only the calls that reading an
//! image needs: no new sockets or processes, no signals to others, no changes of modes or owners.
//! Invariant: every limit is in place before the program starts, or the program does not start.

// The limits are set between fork and exec.
#![allow(unsafe_code)]

use crate::Result;
use landlock::{
    ABI, Access, AccessFs, PathBeneath, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    path_beneath_rules,
};
use nix::libc;
use ogee_cli_support::fail::{self, OrError};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule, TargetArch,
};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use tokio::process::Command;

/// Resource limits, in bytes. A crafted header can make `qemu-img` allocate gigabytes.
const LIMITS: [(Resource, u64); 3] =
    [(Resource::As, 2 << 30), (Resource::Fsize, 64 << 20), (Resource::Core, 0)];

/// Programs, libraries, and what they read when they start.
const SYSTEM_PATHS: &[&str] = &[
    "/usr",
    "/bin",
    "/lib",
    "/lib64",
    "/nix/store",
    "/etc/ld.so.cache",
    "/etc/gnutls",
    "/etc/crypto-policies",
    "/proc/sys/crypto",
    "/dev/urandom",
];

/// System calls that are allowed with any arguments.
const FREE_CALLS: &[libc::c_long] = &[
    // Files.
    libc::SYS_close,
    libc::SYS_dup,
    libc::SYS_faccessat,
    libc::SYS_fdatasync,
    libc::SYS_fstat,
    libc::SYS_fstatfs,
    libc::SYS_ftruncate,
    libc::SYS_getcwd,
    libc::SYS_getdents64,
    libc::SYS_lseek,
    libc::SYS_newfstatat,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_read,
    libc::SYS_readlinkat,
    libc::SYS_readv,
    libc::SYS_statx,
    libc::SYS_write,
    libc::SYS_writev,
    // The inherited socket.
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_recvmsg,
    libc::SYS_sendmsg,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
    // Memory.
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    // Waiting.
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_eventfd2,
    libc::SYS_futex,
    libc::SYS_gettimeofday,
    libc::SYS_pipe2,
    libc::SYS_ppoll,
    libc::SYS_restart_syscall,
    libc::SYS_sched_yield,
    libc::SYS_signalfd4,
    // The process itself.
    libc::SYS_execve,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_getegid,
    libc::SYS_geteuid,
    libc::SYS_getgid,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_getrusage,
    libc::SYS_gettid,
    libc::SYS_getuid,
    libc::SYS_prctl,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_set_robust_list,
    libc::SYS_set_tid_address,
    libc::SYS_sigaltstack,
    libc::SYS_uname,
];

/// More such calls, which newer architectures lack.
#[cfg(target_arch = "x86_64")]
const LEGACY_CALLS: &[libc::c_long] = &[
    libc::SYS_access,
    libc::SYS_arch_prctl,
    libc::SYS_epoll_wait,
    libc::SYS_lstat,
    libc::SYS_poll,
    libc::SYS_readlink,
    libc::SYS_stat,
];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_CALLS: &[libc::c_long] = &[];

/// Where the program may write, besides its standard output and error.
#[derive(Debug, Clone, Copy)]
pub(super) enum SandboxOutput<'a> {
    Nothing,
    /// A file that exists.
    File(&'a Path),
    /// The program inherits the connection under the same descriptor number.
    Socket(&'a UnixStream),
}

/// What a confined program may use.
#[derive(Debug)]
pub(super) struct Sandbox<'a> {
    /// The program inherits it under the same descriptor number, and may reopen it for reading.
    pub image: &'a File,
    /// The user trusts the image, which may name any other file.
    pub reads_all_files: bool,
    pub output: SandboxOutput<'a>,
}

impl Sandbox<'_> {
    /// A command that runs `program` confined. Spawn it while the image and the output are open.
    /// Fails if the kernel cannot confine it.
    pub(super) fn command(&self, program: &str) -> Result<Command> {
        let action = format!("confine {program}");
        let lacks = |what: &str| {
            fail::failure(format!(
                "cannot confine {program}: this kernel or container lacks {what}; import the \
                 image on another host, or get it as raw or plain qcow2"
            ))
        };
        let ruleset = self.ruleset().or_failure(action.as_str())?;
        let ruleset = ruleset.ok_or_else(|| lacks("Landlock (Linux 5.13)"))?;
        // SAFETY: this request takes no pointer.
        if unsafe { libc::prctl(libc::PR_GET_SECCOMP) } < 0 {
            return Err(lacks("seccomp"));
        }
        let filter = call_filter().or_failure(action)?;
        let mut inherited = vec![self.image.as_raw_fd()];
        if let SandboxOutput::Socket(socket) = self.output {
            inherited.push(socket.as_raw_fd());
        }
        let mut command = Command::new(program);
        // The environment may hold keys of the backup storage.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        let confine = move || {
            restrict(&ruleset, &inherited)?;
            seccompiler::apply_filter(&filter).map_err(|_| io::Error::last_os_error())
        };
        // SAFETY: the closure only makes system calls. It neither allocates nor takes locks.
        unsafe { command.pre_exec(confine) };
        Ok(command)
    }

    /// The Landlock rules; `None` if the kernel has no Landlock.
    fn ruleset(&self) -> Result<Option<OwnedFd>, RulesetError> {
        // The first version of Landlock is enough, because the seccomp filter covers what later
        // versions add.
        let abi = ABI::V1;
        let mut written = vec![Path::new("/dev/null")];
        if let SandboxOutput::File(path) = self.output {
            written.push(path);
        }
        let ruleset = Ruleset::default()
            .handle_access(AccessFs::from_all(abi))?
            .create()?
            .add_rules(path_beneath_rules(SYSTEM_PATHS, AccessFs::from_read(abi)))?
            .add_rules(path_beneath_rules(self.reads_all_files.then_some("/"), AccessFs::ReadFile))?
            .add_rules(path_beneath_rules(written, AccessFs::ReadFile | AccessFs::WriteFile))?
            .add_rule(PathBeneath::new(self.image, AccessFs::ReadFile))?;
        Ok(ruleset.into())
    }
}

/// All other calls fail with `ENOSYS`, so that libraries fall back as on an older kernel.
fn call_filter() -> std::result::Result<BpfProgram, BackendError> {
    use SeccompCmpOp::{Eq, MaskedEq, Ne};
    const F_SETOWN: i32 = 8;
    const F_SETOWN_EX: i32 = 15;
    let wide = |value: i32| u64::from(value.cast_unsigned());
    let argument = |index: u8, operator: SeccompCmpOp, value: i32| {
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, operator, wide(value))
    };
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
        FREE_CALLS.iter().chain(LEGACY_CALLS).map(|call| (*call, vec![])).collect();
    // The first version of Landlock checks neither truncation nor the access mode 3, so allow only
    // the three normal modes, without `O_TRUNC`.
    let open_as = |mode: i32| argument(2, MaskedEq(wide(libc::O_ACCMODE | libc::O_TRUNC)), mode);
    let only_threads = argument(0, MaskedEq(wide(libc::CLONE_THREAD)), libc::CLONE_THREAD)?;
    for (call, conditions) in [
        (libc::SYS_openat, vec![open_as(libc::O_RDONLY)?]),
        (libc::SYS_openat, vec![open_as(libc::O_WRONLY)?]),
        (libc::SYS_openat, vec![open_as(libc::O_RDWR)?]),
        (libc::SYS_clone, vec![only_threads]),
        // Forbid setting the owner of a descriptor, which would send signals to another process.
        (libc::SYS_fcntl, vec![argument(1, Ne, F_SETOWN)?, argument(1, Ne, F_SETOWN_EX)?]),
        // Allow it to access only its own resource limits.
        (libc::SYS_prlimit64, vec![argument(0, Eq, 0)?]),
        // On arm64, glibc implements getpgrp with this call, and bash exits if that fails. The
        // tests use bash to probe the sandbox. Allow it to ask only for its own process group.
        #[cfg(target_arch = "aarch64")]
        (libc::SYS_getpgid, vec![argument(0, Eq, 0)?]),
    ] {
        rules.entry(call).or_default().push(SeccompRule::new(conditions)?);
    }
    let refuse = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    let architecture = TargetArch::try_from(std::env::consts::ARCH)?;
    BpfProgram::try_from(SeccompFilter::new(rules, refuse, SeccompAction::Allow, architecture)?)
}

/// Runs between fork and exec, so it must not allocate.
fn restrict(ruleset: &OwnedFd, inherited: &[RawFd]) -> io::Result<()> {
    // SAFETY: no pointer is passed, and the descriptors stay open until exec.
    check(unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) })?;
    for fd in inherited {
        // SAFETY: this only clears the close-on-exec flag.
        check(unsafe { libc::fcntl(*fd, libc::F_SETFD, 0) }.into())?;
    }
    for (resource, bytes) in LIMITS {
        let limit = Some(getrlimit(resource).current.map_or(bytes, |now| now.min(bytes)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }
    drop_capabilities()?;
    // Without this, exec would give root its capabilities back.
    // SAFETY: this request takes no pointer.
    check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1u64, 0u64, 0u64, 0u64) }.into())?;
    // SAFETY: this call takes no pointer.
    check(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) })
}

/// Drops all capabilities except the right to read other users' files, because the image may belong
/// to another user. Landlock still decides which files can be opened. See capset(2).
fn drop_capabilities() -> io::Result<()> {
    const VERSION_3: u32 = 0x2008_0522;
    const DAC_READ_SEARCH: u32 = 1 << 2;
    let mut header = [VERSION_3, 0];
    // Effective, permitted and inheritable: the low halves, then the high halves.
    let mut sets = [0u32; 6];
    // SAFETY: both arrays have the layout of version 3.
    check(unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) })?;
    if sets == [0; 6] {
        // There is nothing to drop. Skip capset, because the web console's systemd unit, which has
        // no capabilities, forbids that call.
        return Ok(());
    }
    let kept = sets[0] & DAC_READ_SEARCH;
    sets = [kept, kept, 0, 0, 0, 0];
    // SAFETY: both arrays have the layout of version 3.
    check(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) })
}

fn check(returned: libc::c_long) -> io::Result<()> {
    if returned < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Output;

    /// Runs a line of bash in a folder with the files `image`, `output` and `other`.
    async fn run(line: &str, make: impl FnOnce(Sandbox<'_>) -> Result<Command>) -> Output {
        let folder = tempfile::tempdir().expect("a folder");
        for name in ["image", "output", "other"] {
            std::fs::write(folder.path().join(name), name).expect("written");
        }
        let image = File::open(folder.path().join("image")).expect("opened");
        let path = folder.path().join("output");
        let output = SandboxOutput::File(&path);
        let sandbox = Sandbox { image: &image, reads_all_files: false, output };
        let mut command = make(sandbox).expect("a command");
        command.args(["--norc", "-c", line]).current_dir(folder.path());
        command.output().await.expect("bash runs")
    }

    #[tokio::test]
    async fn a_confined_program_reaches_only_its_image_and_its_output() {
        let signal = format!("kill -0 {}", std::process::id());
        for (line, is_allowed) in [
            ("cat image", true),
            ("truncate -s 1 output", true),
            ("cat other", false),
            ("truncate -s 1 image", false),
            ("truncate -s 1 new", false),
            ("chmod 600 other", false),
            ("rm -f other", false),
            ("exec {socket}<>/dev/udp/127.0.0.1/9", false),
            ("(true); true", false),
            (signal.as_str(), false),
        ] {
            let free = run(line, |_| Ok(Command::new("bash"))).await;
            assert!(free.status.success(), "{line}: {free:?}");
            let confined = run(line, |sandbox| sandbox.command("bash")).await;
            assert_eq!(confined.status.success(), is_allowed, "{line}: {confined:?}");
        }
    }

    #[tokio::test]
    async fn a_confined_program_has_limits_and_loses_its_capabilities() {
        let line = "cat /proc/self/status /proc/self/limits /proc/self/environ";
        let done = run(line, |s| Sandbox { reads_all_files: true, ..s }.command("bash")).await;
        let text = String::from_utf8_lossy(&done.stdout);
        let value = |name: &str| {
            text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
        };
        assert_eq!(value("NoNewPrivs:"), Some("1"), "{done:?}");
        assert!(matches!(value("CapPrm:"), Some("0000000000000000" | "0000000000000004")));
        assert_eq!(value("Max address space"), Some("2147483648"));
        assert!(!text.contains("HOME="));
    }

    #[test]
    fn without_landlock_the_program_does_not_start() {
        // The filter hides Landlock, from this thread only.
        let hidden = std::thread::spawn(|| {
            let image = File::open("/dev/null").expect("opened");
            seccompiler::apply_filter(&call_filter().expect("a filter")).expect("applied");
            let output = SandboxOutput::Nothing;
            let sandbox = Sandbox { image: &image, reads_all_files: false, output };
            sandbox.command("true").expect_err("refused").chain()
        });
        let line = hidden.join().expect("no panic");
        assert!(line.contains("lacks Landlock"), "{line}");
    }
}
