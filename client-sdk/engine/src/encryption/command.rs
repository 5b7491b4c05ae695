//! Runs the command that prints a wrapping key. It gets the name in `OGEE_KEY_NAME`, so no text
//! from the cluster is ever part of a command line.
//!
//! A daemon attaches only a few disks at a time, so disks that wait for a dead key server would
//! keep all others waiting. Invariants: the command runs once at a time for each name. After a slow
//! failure, callers get that error at once, while the command runs again in the background.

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
/// Of the command's last message.
const SAID_CHARS_MAX: usize = 200;
/// A failure that takes longer is slow. After one, callers wait only so long for other names.
const TIME_LIMIT: Duration = Duration::from_secs(2);
/// For how long an answer is used again. A new daemon checks its keys before an upgrade, and guests
/// must not wait for the same command during it.
const ANSWER_LIFETIME: Duration = Duration::from_secs(10);

type Answer = Result<WrappingKey, Arc<KeyError>>;

/// A shell command and its runs. It has no debug form, because it may hold a token.
pub(super) struct KeyCommand {
    line: String,
    runs: Mutex<Runs>,
}

/// By the name of the key.
#[derive(Default)]
struct Runs {
    running: BTreeMap<String, Run>,
    /// Keys and slow failures, with their time.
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

    /// The key that it has just printed. That may lack the newest version.
    pub(super) fn recent(&self, name: &str) -> Option<WrappingKey> {
        self.runs.lock().recent.get(name).and_then(|(_, answer)| answer.clone().ok())
    }

    /// Starts a run, or joins one. Cancellation-safe.
    pub(super) async fn ask(self: &Arc<Self>, name: &str) -> Result<WrappingKey, KeyError> {
        let (mut run, is_failing) = {
            let mut runs = self.runs.lock();
            // A run also ends with the runtime of its first caller.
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
        // Its only change is the answer.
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
    // A daemon asks again and again, so a command that hangs must end with its children. But only
    // the terminal's own group can ask a person for a password.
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
    // An agent that the command has started may keep standard error open permanently.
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
    // It has an id only until it is reaped, so no other process has that one.
    let running = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    if let Some(group) = running.filter(|_| has_own_group) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    finished.unwrap_or(Err(KeyError::TimedOut { seconds: TIMEOUT.as_secs() }))
}

pub(super) async fn text_of(source: impl AsyncRead + Unpin) -> std::io::Result<SecretText> {
    // A buffer that grows would leave copies behind.
    let mut bytes = Zeroizing::new(Vec::with_capacity(4096));
    source.take(TEXT_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned().into())
}
