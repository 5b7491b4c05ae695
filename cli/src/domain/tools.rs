//! Runs libvirt's tools, and turns what they complain of into one line.

use crate::Result;
use crate::error::CliError;
use ogee_cli_support::fail::{self, OnFile, OrError};
use std::io::Write as _;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Runs virsh with this standard input, and returns what it printed. Ctrl-C does not reach it:
/// libvirt would continue with the request, and we would not know its outcome.
pub(crate) fn virsh(words: &[&str], input: &str) -> Result<String> {
    let mut child = command("virsh", words).spawn().or_failure("run virsh")?;
    // Ignore write errors: if virsh does not read, it has failed and reports why.
    drop(child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes())));
    printed("virsh", &child.wait_with_output().or_failure("run virsh")?)
}

/// Runs virt-install or virt-clone on virsh's connection. Dropping the future kills it.
pub(super) async fn virtinst(program: &str, words: &[&str]) -> Result<()> {
    let mut command = tokio::process::Command::from(command(program, words));
    command.args(["--connect", virsh(&["uri"], "")?.trim()]).kill_on_drop(true);
    let done = command.output().await;
    printed(program, &done.or_failure(format!("run {program} (Debian's package virtinst)"))?)?;
    Ok(())
}

pub(super) fn command(program: &str, words: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(words).env("LC_ALL", "C.UTF-8").env_remove("LANGUAGE").process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub(super) fn printed(program: &str, done: &Output) -> Result<String> {
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(complaint(program, &String::from_utf8_lossy(&done.stderr)))
}

fn complaint(program: &str, said: &str) -> CliError {
    if said.contains("failed to get domain") {
        return fail::not_found(
            "this host has no such domain; see: virsh list --all; if `ogee vm ls` lists the VM, \
             first define it here: ogee vm start NAME --define-only",
        );
    }
    // Warnings, the usage or the hook's command line may come first.
    let after = |start| Some(said.split_once(start)?.1);
    let said = ["ogee: ", "ERROR ", "error: "].into_iter().find_map(after).unwrap_or(said);
    fail::failure(format!(
        "{program}: {}",
        said.replace("\nerror: ", "\n").trim().replace('\n', ": ")
    ))
}

/// Whether this is the command line of a domain's QEMU.
pub(crate) fn is_qemu_of(uuid: &str, words: &[&[u8]]) -> bool {
    words.windows(2).any(|pair| pair == [b"-uuid", uuid.as_bytes()])
}

pub(crate) fn random_uuid() -> Result<String> {
    let path = Path::new("/proc/sys/kernel/random/uuid");
    Ok(std::fs::read_to_string(path).on_file("read", path)?.trim().to_owned())
}

/// Parses a UUID, and spells it as libvirt does.
pub(crate) fn uuid(text: &str) -> Result<String, &'static str> {
    let is_uuid = text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text.chars().all(|c| c == '-' || c.is_ascii_hexdigit());
    is_uuid.then(|| text.to_ascii_lowercase()).ok_or("expected a UUID, as uuidgen prints it")
}
