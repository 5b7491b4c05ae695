//! Works with libvirt's domains, through `virsh` and their XML.
//!
//! | file | what |
//! | --- | --- |
//! | `snapshot.rs` | `ogee snapshot domain` |
//! | `freeze.rs` | the process that freezes a guest and always thaws it |

pub(crate) mod freeze;
pub(crate) mod snapshot;

use crate::Result;
use ogee_cli_support::fail::{self, OrError};
use ogee_host::daemon::spec::Protocol;
use roxmltree::Node;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Runs virsh with this standard input, and returns what it printed.
pub(crate) fn virsh(words: &[&str], input: &str) -> Result<String> {
    let action = "run virsh";
    let mut command = Command::new("virsh");
    command.args(words).env("LC_ALL", "C");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().or_failure(action)?;
    // Ignore write errors: if virsh does not read, it has failed and reports why.
    drop(child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes())));
    let done = child.wait_with_output().or_failure(action)?;
    if !done.status.success() {
        let said = String::from_utf8_lossy(&done.stderr).replace("error: ", "");
        return Err(fail::failure(format!("virsh: {}", said.trim().replace('\n', ": "))));
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

/// The first child element with this name.
pub(crate) fn child<'a, 'x>(node: Node<'a, 'x>, name: &str) -> Option<Node<'a, 'x>> {
    node.children().find(|child| child.has_tag_name(name))
}

/// The UNIX socket behind a disk.
#[derive(Debug)]
pub(crate) struct DiskSocket {
    pub path: PathBuf,
    pub protocol: Protocol,
}

impl DiskSocket {
    /// Reads a `<disk>` element. Neither a backing store nor the target of a copy counts.
    pub(crate) fn of(disk: Node<'_, '_>) -> Option<Self> {
        let source = child(disk, "source")?;
        let (path, protocol) = match (disk.attribute("type")?, source.attribute("protocol")) {
            ("vhostuser", _) => (source.attribute("path")?, Protocol::VhostUser),
            ("network", Some("nbd")) => {
                (child(source, "host")?.attribute("socket")?, Protocol::Nbd)
            }
            _ => return None,
        };
        Some(Self { path: path.into(), protocol })
    }

    /// The volume that a domain gets at its start, if the socket is in the daemon's `folder`.
    pub(crate) fn volume(&self, folder: &Path) -> Option<&str> {
        let file = self.path.strip_prefix(folder).ok()?.to_str()?;
        file.strip_suffix(self.protocol.extension())?.strip_suffix('.')
    }
}
