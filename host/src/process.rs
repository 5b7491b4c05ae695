//! Identifies a local process, so that a later daemon can check whether it is still running.

/// Identifies a process by pid, start time and boot id, since pids are reused. Returns `None` if
/// the process has exited or is not visible.
pub(crate) fn mark(pid: u32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // proc_pid_stat(5): the state is field 3, after the name; the start time is field 22.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let (state, started) = (fields.next()?, fields.nth(18)?);
    (state != "Z").then(|| format!("{pid} {started} {}", this_boot()))
}

/// Whether the process with this [`mark`] still runs.
pub(crate) fn runs(marked: &str) -> bool {
    let pid = marked.split(' ').next().and_then(|pid| pid.parse().ok());
    pid.and_then(mark).is_some_and(|now| now == marked)
}

/// Returns the kernel's random boot id, or an empty string if it is unreadable.
pub(crate) fn this_boot() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.map(|id| id.trim().to_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_known_until_it_ends() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().expect("sleep");
        let marked = mark(child.id()).expect("it runs");
        let seen = [runs(&marked), runs(&marked.replacen(' ', " 1", 1))];
        child.kill().expect("killed");
        child.wait().expect("ended");
        assert_eq!(seen, [true, false], "another start time is another process");
        assert!(!runs(&marked));
    }
}
