//! A fault plan read from a file, so that torture tests can fail the disk of a running process.
//!
//! The environment variable [`FAULTS_VARIABLE`] names the file. It has one rule per line, and `#`
//! starts a comment:
//!
//! ```text
//! OPERATION PATH-PART SKIP TIMES FAULT
//! sync - 0 1 errno:5            # the next flush of anything fails with EIO
//! write segment- 3 1 torn:512       # the fourth log write from now stores a sector and is short
//! sync segment- 0 always delay:100  # every log write takes 100 ms longer
//! ```
//!
//! Without the variable, a process has no plan. With it, the process logs a warning at startup and
//! polls the file every 20 ms. A changed file replaces all rules, and a missing file clears them. A
//! parse error is logged and keeps the current rules. Only a build with the feature `test-hooks`
//! reads the variable.

use crate::fault::{DiskOp, Fault, FaultPlan, FaultRule};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The environment variable that names the fault file.
pub const FAULTS_VARIABLE: &str = "OGEE_DISK_FAULTS";

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The plan of this process, if the variable is set.
pub(crate) fn of_process() -> Option<Arc<FaultPlan>> {
    static PLAN: OnceLock<Option<Arc<FaultPlan>>> = OnceLock::new();
    PLAN.get_or_init(|| std::env::var_os(FAULTS_VARIABLE).map(|path| follow(path.into()))).clone()
}

/// Returns a plan that tracks the file for the life of the process.
fn follow(path: PathBuf) -> Arc<FaultPlan> {
    tracing::warn!(target: "controlpath", path = %path.display(), "disk faults are injected from a file ({FAULTS_VARIABLE}): this process is being tested");
    let plan = FaultPlan::new();
    let mut known = String::new();
    reload(&path, &mut known, &plan);
    let followed = Arc::clone(&plan);
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            reload(&path, &mut known, &followed);
        }
    });
    plan
}

fn reload(path: &Path, known: &mut String, plan: &FaultPlan) {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    if text == *known {
        return;
    }
    match parse(&text) {
        Ok(rules) => plan.replace(rules),
        Err(reason) => {
            tracing::error!(target: "controlpath", path = %path.display(), reason, "invalid disk fault file")
        }
    }
    *known = text;
}

/// Parses the rules in a fault file. An error names the line and the problem.
pub fn parse(text: &str) -> Result<Vec<FaultRule>, String> {
    let lines =
        text.lines().map(|line| line.split('#').next().unwrap_or_default().trim()).enumerate();
    lines
        .filter(|(_, line)| !line.is_empty())
        .map(|(n, line)| rule(line).map_err(|e| format!("line {}: {e}", n + 1)))
        .collect()
}

fn rule(line: &str) -> Result<FaultRule, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [op, part, skip, times, fault] = words[..] else {
        return Err(format!(
            "{line:?} has {} words; expected: OPERATION PATH-PART SKIP TIMES FAULT",
            words.len()
        ));
    };
    let number = |text: &str| text.parse::<u64>().map_err(|_| format!("invalid number {text:?}"));
    let op = match op {
        "create" => DiskOp::Create,
        "read" => DiskOp::Read,
        "write" => DiskOp::Write,
        "sync" => DiskOp::Sync,
        "punch" => DiskOp::Punch,
        "rename" => DiskOp::Rename,
        "unlink" => DiskOp::Unlink,
        _ => {
            return Err(format!(
                "invalid operation {op:?} (create, read, write, sync, punch, rename, unlink)"
            ));
        }
    };
    let fault = match fault.split_once(':') {
        Some(("errno", n)) => Fault::Errno(n.parse().map_err(|_| format!("invalid errno {n:?}"))?),
        Some(("torn", n)) => {
            Fault::Torn { bytes: n.parse().map_err(|_| format!("invalid number of bytes {n:?}"))? }
        }
        Some(("delay", n)) => Fault::Delay(Duration::from_millis(number(n)?)),
        _ => {
            return Err(format!(
                "invalid fault {fault:?} (errno:N, torn:BYTES, delay:MILLISECONDS)"
            ));
        }
    };
    Ok(FaultRule {
        op,
        path_contains: if part == "-" { String::new() } else { part.to_owned() },
        skip: number(skip)?,
        times: if times == "always" { u64::MAX } else { number(times)? },
        fault,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DataDir, DiskErrorKind};

    #[test]
    fn rules_are_read_and_wrong_ones_named() {
        let rules = parse("# nothing\nsync - 0 1 errno:5\n\nwrite log/ 3 always torn:512 # half\nread - 1 2 delay:100\n").expect("rules");
        assert_eq!(rules.len(), 3);
        assert_eq!(
            (rules[0].op, rules[0].path_contains.as_str(), rules[0].fault),
            (DiskOp::Sync, "", Fault::Errno(5))
        );
        assert_eq!(
            (rules[1].skip, rules[1].times, rules[1].fault),
            (3, u64::MAX, Fault::Torn { bytes: 512 })
        );
        assert_eq!(
            (rules[2].skip, rules[2].times, rules[2].fault),
            (1, 2, Fault::Delay(Duration::from_millis(100)))
        );
        for (text, part) in [
            ("sync - 0 1", "line 1: \"sync - 0 1\" has 4 words"),
            ("\nflush - 0 1 errno:5", "line 2: invalid operation \"flush\""),
            ("sync - x 1 errno:5", "invalid number \"x\""),
            ("sync - 0 1 boom", "invalid fault \"boom\""),
            ("sync - 0 1 errno:EIO", "invalid errno \"EIO\""),
        ] {
            let said = parse(text).expect_err(text);
            assert!(said.contains(part), "{said}");
        }
    }

    #[test]
    fn a_plan_follows_its_file() {
        let temp = tempfile::tempdir().expect("temp dir");
        let path = temp.path().join("faults");
        let dir = DataDir::open_with_faults(&temp.path().join("data"), Some(follow(path.clone())))
            .expect("open");
        let file = dir.create_data("x").expect("create");
        file.sync_data().expect("no file, no rules");
        let until = |wanted: Result<(), DiskErrorKind>| {
            ogee_test_support::wait::until("the new rules", || {
                file.sync_data().map_err(|e| e.kind()) == wanted
            });
        };
        std::fs::write(&path, "sync - 0 always errno:5\n").expect("write");
        until(Err(DiskErrorKind::Io));
        std::fs::remove_file(&path).expect("remove");
        until(Ok(()));
    }

    #[test]
    fn an_invalid_file_keeps_the_rules() {
        let file = tempfile::NamedTempFile::new().expect("temp file");
        let plan = FaultPlan::new();
        let mut known = String::new();
        for text in ["sync - 0 1 delay:30", "nonsense"] {
            std::fs::write(&file, text).expect("write");
            reload(file.path(), &mut known, &plan);
        }
        let began = ogee_common::clock::now();
        crate::fault::check(&Some(plan.clone()), DiskOp::Sync, "flush", file.path())
            .expect("delayed");
        assert_eq!(plan.fired(), 1);
        assert!(began.elapsed() >= Duration::from_millis(30));
    }
}
