//! Runs the user's command that prints a wrapping key. The key's name is passed in `OGEE_KEY_NAME`,
//! so that no text from the cluster is ever part of a command line.
//!
//! A daemon attaches only a few disks at a time, so disks that wait for a dead key server would
//! block all others. Invariants: at most one command runs at a time for each key name. After a slow
//! failure, callers get that error immediately, while the command runs again in the background.

use super::error::KeyError;
use super::secret::{SecretText, TEXT_BYTES_MAX};
use super::wrapping_key::WrappingKey;
use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::sync::watch;
use zeroize::Zeroizing;

const TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of characters quoted from the last line of the command's standard error.
const SAID_CHARS_MAX: usize = 200;
/// A failure that takes longer than this counts as slow. After a slow failure, callers wait at most
/// this long for keys with other names.
const TIME_LIMIT: Duration = Duration::from_secs(2);
/// How long a result is cached. A new daemon checks its keys before a live upgrade, and guests must
/// not wait for the same command again during the upgrade.
const ANSWER_LIFETIME: Duration = Duration::from_secs(10);

type Answer = Result<WrappingKey, Arc<KeyError>>;

/// A shell command and its runs. It does not implement `Debug`, because the command may contain a
/// secret token.
pub(super) struct KeyCommand {
    line: String,
    runs: Mutex<Runs>,
}

/// Running and recently finished commands, by key name.
#[derive(Default)]
struct Runs {
    running: BTreeMap<String, Run>,
    /// Recent results that were a key or a slow failure, with the time at which they finished.
    recent: BTreeMap<String, (Instant, Answer)>,
}

#[derive(Clone)]
struct Run {
    began: Instant,
    answer: watch::Receiver<Option<Answer>>,
}

impl KeyCommand {
    pub(super) fn new(line: String) -> Arc<Self> {
        Arc::new(Self { line, runs: Mutex::default() })
    }

    /// The cached key that the command printed recently, if any. It may lack the newest version.
    pub(super) fn recent(&self, name: &str) -> Option<WrappingKey> {
        self.runs.lock().recent.get(name).and_then(|(_, answer)| answer.clone().ok())
    }

    /// Runs the command for key `name`, or joins a run that is in progress. Cancellation-safe.
    pub(super) async fn ask(self: &Arc<Self>, name: &str) -> Result<WrappingKey, KeyError> {
        let (mut run, is_failing) = {
            let mut runs = self.runs.lock();
            // Forget runs whose task was dropped together with the runtime of its first caller.
            runs.running.retain(|_, run| run.answer.has_changed().is_ok());
            let run =
                runs.running.entry(name.to_owned()).or_insert_with(|| self.start(name)).clone();
            if let Some((_, Err(error))) = runs.recent.get(name) {
                return Err(KeyError::Shared(error.clone()));
            }
            let last = runs.recent.values().max_by_key(|(time, _)| *time);
            (run, last.is_some_and(|(_, answer)| answer.is_err()))
        };
        let waited = run.began.elapsed();
        let limit = if is_failing { TIME_LIMIT.saturating_sub(waited) } else { Duration::MAX };
        // The channel changes only once, when the result arrives.
        if tokio::time::timeout(limit, run.answer.changed()).await.is_err() {
            return Err(KeyError::TimedOut { seconds: TIME_LIMIT.as_secs() });
        }
        let answer = run.answer.borrow().clone();
        let interrupted = || KeyError::Run(std::io::ErrorKind::Interrupted.into());
        answer.ok_or_else(interrupted)?.map_err(KeyError::Shared)
    }

    fn start(self: &Arc<Self>, name: &str) -> Run {
        let (sender, answer) = watch::channel(None);
        let began = clock::now();
        let this = self.clone();
        let name = name.to_owned();
        tokio::spawn(async move {
            let parse = |text: SecretText| {
                WrappingKey::parse(&name, &text, "the output of the key command")
            };
            let answer = run(&this.line, &name).await.and_then(parse).map_err(Arc::new);
            let ended = clock::now();
            {
                let mut runs = this.runs.lock();
                runs.running.remove(&name);
                runs.recent.remove(&name);
                if answer.is_ok() || began.elapsed() > TIME_LIMIT {
                    runs.recent.insert(name.clone(), (ended, answer.clone()));
                }
            }
            sender.send_replace(Some(answer));
            tokio::time::sleep(ANSWER_LIFETIME).await;
            let mut runs = this.runs.lock();
            let is_last = runs.recent.get(&name).is_some_and(|(time, _)| *time == ended);
            if is_last && !runs.running.contains_key(&name) {
                runs.recent.remove(&name);
            }
        });
        Run { began, answer }
    }
}

async fn run(command: &str, name: &str) -> Result<SecretText, KeyError> {
    let mut shell = Command::new("/bin/sh");
    // A daemon retries repeatedly, so a hung command must be killed together with its children,
    // which needs a separate process group. On a terminal, keep our group instead, because only the
    // foreground group can prompt for a password.
    let has_own_group = !std::io::stderr().is_terminal();
    if has_own_group {
        shell.process_group(0);
    }
    let mut child = shell
        .args(["-c", command])
        .env("OGEE_KEY_NAME", name)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(KeyError::Run)?;
    let stdout = text_of(child.stdout.take().expect("it is piped"));
    let stderr = text_of(child.stderr.take().expect("it is piped"));
    // Read standard error in a separate task, because an agent that the command has started may
    // keep it open permanently.
    let stderr = tokio::spawn(stderr);
    let finish = async {
        let text = stdout.await.map_err(KeyError::Run)?;
        let status = child.wait().await.map_err(KeyError::Run)?;
        if status.success() {
            return Ok(text);
        }
        let said = stderr.await.ok().and_then(Result::ok).unwrap_or_default();
        let last = said.trim().lines().next_back().unwrap_or("it printed no error");
        let said = last.chars().filter(|c| !c.is_control()).take(SAID_CHARS_MAX).collect();
        Err(KeyError::Command { status, said })
    };
    let finished = tokio::time::timeout(TIMEOUT, finish).await;
    // The child has an id only until it is reaped, so the id cannot belong to another process.
    let running = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    if let Some(group) = running.filter(|_| has_own_group) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    finished.unwrap_or(Err(KeyError::TimedOut { seconds: TIMEOUT.as_secs() }))
}

pub(super) async fn text_of(source: impl AsyncRead + Unpin) -> std::io::Result<SecretText> {
    // Preallocate, because growing the buffer would leave copies of the key in freed memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(4096));
    source.take(TEXT_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned().into())
}
