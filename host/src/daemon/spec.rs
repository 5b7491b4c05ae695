//! The settings of one attachment. `attach` sends them, the state file stores them and `ls` shows
//! them. This module does no IO.
//!
//! Invariant: a [`Spec`] that passed [`Spec::check`] has a valid name, an absolute socket path that
//! fits a socket address, and numbers that the server accepts. The check does not look for the disk
//! or detect conflicts. `steal` is deliberately not stored: a restarted daemon must not take a
//! volume back from a client that has attached it since.

use super::protocol::{ControlRefusal, Listed, Phase};
use crate::served::ServedRecord;
use ogee_client::Volume;
use ogee_common::id::VolumeId;
use ogee_common::name::VolumeRef;
use ogee_common::owner::DiskId;
use ogee_os::error::ErrorKind;
use ogee_vhost_blk::limits::VHOST_QUEUES_MAX;
use ogee_vhost_blk::{SOCKET_PATH_BYTES_MAX, VhostBlkConfig};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// What a volume's socket speaks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// vhost-user-blk.
    #[default]
    VhostUser,
    /// NBD, with one export that has the empty name.
    Nbd,
}

impl Protocol {
    /// The display name.
    pub const fn word(self) -> &'static str {
        match self {
            Self::VhostUser => "vhost-user",
            Self::Nbd => "nbd",
        }
    }

    /// The file name extension of a socket with the default path.
    pub const fn extension(self) -> &'static str {
        match self {
            Self::VhostUser => "sock",
            Self::Nbd => "nbd",
        }
    }

    /// The default path of a disk's socket. `folder` is that of the control socket.
    pub fn socket(self, folder: &Path, disk: DiskId) -> PathBuf {
        folder.join(format!("{disk}.{}", self.extension()))
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// One volume and its socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spec {
    /// The volume, or with `read_only` also a snapshot.
    pub disk: DiskId,
    /// The name that the user gave: `path` or `path@snapshot`. `disk`, not this name, selects the
    /// volume.
    pub volume: String,
    /// The UNIX socket: absolute, at most 107 bytes.
    pub socket: PathBuf,
    /// The socket's protocol. NBD ignores `queues` and `serial`.
    #[serde(default, skip_serializing_if = "Protocol::is_default")]
    pub protocol: Protocol,
    /// Whether writes are refused.
    #[serde(default)]
    pub read_only: bool,
    /// Expect a live migration, and attach the volume only when the VM resumes here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incoming: bool,
    /// Keep the volume attached for its VM even if no client connects for a long time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub until_detached: bool,
    /// Let several processes use a writable NBD socket at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// Make holes even where an NBD client asks for allocated zeros.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignore_no_hole: bool,
    /// Queues offered, 1 to 64.
    #[serde(default = "queues_default")]
    pub queues: u16,
    /// The disk serial that the guest sees, as `serial` validates it. Defaults to the volume's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// Permission bits of the socket. Defaults to the daemon's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket_mode: Option<u32>,
    /// The socket's group id. Defaults to the daemon's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket_group: Option<u32>,
}

fn wrong(text: String) -> ControlRefusal {
    ControlRefusal::new(ErrorKind::Usage, text)
}

const fn queues_default() -> u16 {
    ogee_vhost_blk::NUM_QUEUES_DEFAULT
}

/// Validates a virtio-blk serial: 1 to 20 printable ASCII characters, without spaces.
pub fn serial(text: &str) -> Result<String, String> {
    let is_serial = (1..=ogee_vhost_blk::ID_BYTES).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_graphic());
    let why = "a serial must have 1 to 20 printable ASCII characters, no spaces";
    if is_serial { Ok(text.to_owned()) } else { Err(why.to_owned()) }
}

impl Spec {
    /// Creates a read-write spec with default settings.
    pub fn new(disk: DiskId, socket: PathBuf) -> Self {
        Self {
            disk,
            volume: disk.selector().to_string(),
            socket,
            protocol: Protocol::VhostUser,
            read_only: false,
            incoming: false,
            until_detached: false,
            shared: false,
            ignore_no_hole: false,
            queues: queues_default(),
            serial: None,
            socket_mode: None,
            socket_group: None,
        }
    }

    /// Like [`Spec::new`], for a caller that fills in `disk` once it has resolved the name.
    pub fn named(name: &VolumeRef, socket: PathBuf) -> Self {
        let none = DiskId { cluster: 0, volume: VolumeId(u64::MAX), snapshot: None };
        Self { volume: name.to_string(), ..Self::new(none, socket) }
    }

    pub(super) fn name(&self) -> Result<VolumeRef, ControlRefusal> {
        VolumeRef::parse(&self.volume).map_err(|e| {
            ControlRefusal::new(ErrorKind::Usage, format!("volume {:?}: {e}", self.volume))
        })
    }

    pub(super) fn config(&self) -> VhostBlkConfig {
        let Self { queues: num_queues, socket_mode, socket_group, .. } = *self;
        let defaults = VhostBlkConfig::new(&self.socket);
        VhostBlkConfig { num_queues, socket_mode, socket_group, ..defaults }
    }

    /// The record of what the socket served last, in `folder` or else beside the socket. A
    /// read-only disk has none, because its live migration could not be distinguished from a
    /// restore.
    pub(super) fn served_record(&self, folder: Option<&Path>) -> Option<ServedRecord> {
        let name = self.socket.to_string_lossy().replace('/', "%");
        let path = folder.map_or_else(|| self.socket.clone(), |folder| folder.join(name));
        (!self.read_only).then(|| ServedRecord::beside(&path))
    }

    /// Applies the configured serial, if any.
    pub(super) fn with_serial(&self, volume: Volume) -> Volume {
        match &self.serial {
            Some(serial) => volume.with_serial(serial),
            None => volume,
        }
    }

    /// Returns the status to show before the volume is served.
    pub fn listed(&self) -> Listed {
        let Self { disk, volume, socket, protocol, read_only, queues, .. } = self.clone();
        Listed {
            disk,
            volume,
            volume_id: 0,
            socket,
            protocol,
            read_only,
            queues,
            state: Phase::Starting,
            connected: false,
            owners: vec![],
            boot: None,
            size_bytes: 0,
            since_unix_ms: 0,
            reason: None,
        }
    }

    /// The part of [`Spec::check`] that needs neither disk nor socket.
    pub(super) fn check_volume(&self) -> Result<VolumeRef, ControlRefusal> {
        let name = self.name()?;
        if name.snapshot.is_some() && !self.read_only {
            return Err(wrong(format!("{name} is a snapshot; attach it read-only or clone it")));
        }
        if self.incoming && self.read_only {
            return Err(wrong(format!("{name}: --incoming requires a writable volume")));
        }
        Ok(name)
    }

    /// Validates the fields and returns the parsed volume name. Reports the first invalid field as
    /// [`ErrorKind::Usage`].
    pub fn check(&self) -> Result<VolumeRef, ControlRefusal> {
        let name = self.check_volume()?;
        if name.snapshot.is_some() != self.disk.snapshot.is_some() {
            return Err(wrong(format!("only one of {name} and {} is a snapshot", self.disk)));
        }
        let path = self.socket.as_os_str();
        let is_path = self.socket.is_absolute()
            && self.socket.file_name().is_some()
            && !path.as_encoded_bytes().contains(&0);
        if !is_path {
            return Err(wrong(format!("socket {path:?}: must be an absolute path of a file")));
        }
        if path.len() > SOCKET_PATH_BYTES_MAX {
            let len = path.len();
            let max = SOCKET_PATH_BYTES_MAX;
            let text =
                format!("socket path {path:?} is too long: {len} bytes, the maximum is {max}");
            return Err(wrong(text));
        }
        if !(1..=VHOST_QUEUES_MAX).contains(&self.queues) {
            let text = format!(
                "invalid number of queues {}: expected 1 to {VHOST_QUEUES_MAX}",
                self.queues
            );
            return Err(wrong(text));
        }
        if let Some(text) = &self.serial {
            serial(text).map_err(wrong)?;
        }
        if self.socket_mode.is_some_and(|mode| mode > 0o777) || self.socket_group == Some(u32::MAX)
        {
            return Err(wrong("socket mode or group: out of range".to_owned()));
        }
        Ok(name)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a valid spec.
    pub(in crate::daemon) fn spec(volume: &str, socket: &str) -> Spec {
        let disk = if volume.contains('@') { "00000000000000ab-8@2" } else { "00000000000000ab-7" };
        let new = Spec::new(disk.parse().expect("a disk id"), socket.into());
        Spec { volume: volume.to_owned(), queues: 2, ..new }
    }

    #[test]
    fn serials_are_what_a_guest_can_read() {
        assert_eq!(serial("SN-0123456789abcdefX"), Ok("SN-0123456789abcdefX".to_owned()));
        for bad in ["", "0123456789abcdefghijk", "a b", "\u{e9}", "a\nb"] {
            assert!(serial(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn good_ones_pass_and_each_wrong_field_is_named() {
        assert_eq!(spec("team/a", "/s").check().expect("good").to_string(), "team/a");
        assert!(Spec { read_only: true, ..spec("a@s", "/s") }.check().is_ok());
        let long = format!("/{}", "x".repeat(SOCKET_PATH_BYTES_MAX));
        for (bad, word) in [
            (spec("", "/s"), "volume"),
            (spec("a\n", "/s"), "volume"),
            (spec("a@s", "/s"), "snapshot"),
            (spec("a", "s"), "absolute"),
            (spec("a", "/"), "absolute"),
            (spec("a", "/s\0"), "absolute"),
            (spec("a", &long), "the maximum is 107"),
            (Spec { queues: 0, ..spec("a", "/s") }, "queues"),
            (Spec { queues: 65, ..spec("a", "/s") }, "queues"),
            (Spec { serial: Some("a b".to_owned()), ..spec("a", "/s") }, "serial"),
            (Spec { socket_mode: Some(0o1777), ..spec("a", "/s") }, "mode"),
            (Spec { socket_group: Some(u32::MAX), ..spec("a", "/s") }, "group"),
        ] {
            let refusal = bad.check().expect_err(word);
            assert_eq!(refusal.kind, ErrorKind::Usage);
            assert!(refusal.message.contains(word), "{word}: {}", refusal.message);
        }
    }
}
