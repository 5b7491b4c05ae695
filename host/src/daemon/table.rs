//! The table of attachments, keyed by socket. This module does no IO.
//!
//! Invariants: each socket has at most one entry, and each volume at most one writer under any
//! name. An entry exists from before the attach until after the detach. It is *kept* once its
//! attach has succeeded or it was loaded from the state file, and until a detach begins. Only kept
//! entries can be detached, or are served by the next daemon. The others are saved as leftovers.

use super::attachment::Attachment;
use super::holder::Leftover;
use super::protocol::{ControlRefusal, Which};
use super::state::{SavedAttachment, SavedState};
use crate::limits::VHOST_VOLUMES_MAX;
use ogee_common::owner::DiskId;
use ogee_os::error::ErrorKind;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

struct TableEntry {
    attachment: Arc<Attachment>,
    is_kept: bool,
}

#[derive(Default)]
pub(super) struct AttachmentTable {
    entries: BTreeMap<PathBuf, TableEntry>,
    /// Holders that are no longer served. They stay in the state file until the MDS has confirmed
    /// their release.
    pub(super) leftovers: Vec<Leftover>,
    is_closed: bool,
}

impl AttachmentTable {
    /// Adds an attachment, initially not kept. Fails if the daemon is stopping
    /// ([`ErrorKind::Unavailable`]), the socket or volume is in use ([`ErrorKind::Conflict`]), or
    /// the table is full ([`ErrorKind::NoSpace`]).
    pub(super) fn add(&mut self, attachment: &Arc<Attachment>) -> Result<(), ControlRefusal> {
        if self.is_closed {
            return Err(ControlRefusal::new(ErrorKind::Unavailable, "the daemon is shutting down"));
        }
        if self.entries.len() >= VHOST_VOLUMES_MAX {
            let text = format!("{VHOST_VOLUMES_MAX} volumes are attached, which is the limit");
            return Err(ControlRefusal::new(ErrorKind::NoSpace, text));
        }
        let mine = attachment.kept();
        let mut others = self.entries.values().map(|entry| entry.attachment.kept());
        if let Some(SavedAttachment { spec, name: known, .. }) =
            others.find(|other| other.conflicts_with(&mine))
        {
            let at = format!("{known} on {}", spec.socket.display());
            let name = &mine.name;
            let text = if known != *name && spec.socket != mine.spec.socket {
                format!("{name} is disk {}, which is attached as {at}", spec.disk)
            } else {
                format!("attached already: {at}")
            };
            return Err(ControlRefusal::new(ErrorKind::Conflict, text));
        }
        let entry = TableEntry { attachment: Arc::clone(attachment), is_kept: false };
        self.entries.insert(mine.spec.socket, entry);
        Ok(())
    }

    pub(super) fn keep(&mut self, attachment: &Arc<Attachment>, is_kept: bool) {
        if let Some(entry) = self.entries.get_mut(&attachment.spec.socket)
            && Arc::ptr_eq(&entry.attachment, attachment)
        {
            entry.is_kept = is_kept;
        }
    }

    /// Removes this attachment, but not a different one on the same socket. A holder that it
    /// still has becomes a leftover.
    pub(super) fn remove(&mut self, attachment: &Arc<Attachment>) {
        let socket = &attachment.spec.socket;
        if self.entries.get(socket).is_some_and(|entry| Arc::ptr_eq(&entry.attachment, attachment))
        {
            self.entries.remove(socket);
            self.leftovers.extend(attachment.kept().leftover());
        }
    }

    /// Finds the kept attachment that `which` selects. `disk` is the id that the name currently
    /// resolves to, if any. It takes precedence, because names in the table may be stale. Fails if
    /// nothing matches ([`ErrorKind::NotFound`]), several match ([`ErrorKind::Usage`]), or the
    /// match is being attached or detached ([`ErrorKind::Conflict`]).
    pub(super) fn find(
        &self,
        which: &Which,
        disk: Option<DiskId>,
    ) -> Result<Arc<Attachment>, ControlRefusal> {
        let has_name = |attachment: &Attachment, volume: &str| {
            attachment.name().to_string() == volume.trim_start_matches('/')
        };
        let is_meant = |attachment: &Attachment| match which {
            Which::Volume(volume) => match disk {
                Some(disk) => attachment.spec.disk == disk,
                None => has_name(attachment, volume),
            },
            Which::Socket(socket) => attachment.spec.socket == *socket,
        };
        let mut found = self.entries.values().filter(|entry| is_meant(&entry.attachment));
        let what = match which {
            Which::Volume(volume) => volume.clone(),
            Which::Socket(socket) => socket.display().to_string(),
        };
        let refused = |kind, why: &str| Err(ControlRefusal::new(kind, format!("{what} {why}")));
        match (found.next(), found.next()) {
            (None, _) => {
                let had_name =
                    self.entries.values().find(|entry| has_name(&entry.attachment, &what));
                let hint = had_name.map_or(String::new(), |entry| {
                    let socket = entry.attachment.spec.socket.display();
                    format!("; it is not the volume on {socket}, which had this name before")
                });
                refused(ErrorKind::NotFound, &format!("is not attached here{hint}"))
            }
            (Some(_), Some(_)) => refused(
                ErrorKind::Usage,
                "is attached on several sockets; choose one with --socket",
            ),
            (Some(entry), None) if entry.is_kept => Ok(Arc::clone(&entry.attachment)),
            (Some(_), None) => refused(ErrorKind::Conflict, "is being attached or detached"),
        }
    }

    /// Returns all attachments, sorted by socket.
    pub(super) fn all(&self) -> Vec<Arc<Attachment>> {
        self.entries.values().map(|entry| Arc::clone(&entry.attachment)).collect()
    }

    pub(super) fn is_kept(&self, attachment: &Attachment) -> bool {
        let entry = self.entries.get(&attachment.spec.socket);
        entry.is_some_and(|entry| entry.is_kept && std::ptr::eq(&*entry.attachment, attachment))
    }

    /// Returns the attachment on `socket`, kept or not.
    pub(super) fn on_socket(&self, socket: &Path) -> Option<Arc<Attachment>> {
        self.entries.get(socket).map(|entry| Arc::clone(&entry.attachment))
    }

    /// Returns the contents of the state file.
    pub(super) fn kept(&self) -> SavedState {
        let mut state = SavedState { volumes: vec![], leftovers: self.leftovers.clone() };
        for entry in self.entries.values() {
            let saved = entry.attachment.kept();
            if entry.is_kept {
                state.volumes.push(saved);
            } else {
                state.leftovers.extend(saved.leftover());
            }
        }
        state
    }

    /// Rejects further additions and returns all attachments.
    pub(super) fn close(&mut self) -> Vec<Arc<Attachment>> {
        self.is_closed = true;
        self.all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::holder::Holder;
    use crate::daemon::spec::Spec;
    use crate::daemon::spec::tests::spec;
    use ogee_common::id::VolumeId;

    /// An attachment whose volume id follows from its name.
    fn attachment(spec: Spec) -> Arc<Attachment> {
        let volume = ogee_common::checksum::crc32c(spec.volume.as_bytes());
        identified(spec, volume.into())
    }

    fn identified(spec: Spec, volume: u64) -> Arc<Attachment> {
        let saved = SavedAttachment::new(Spec { disk: disk(volume), ..spec });
        let saved = SavedAttachment {
            holder: Some(Holder::new(&crate::daemon::holder::OpenRequest::default(), false)),
            ..saved
        };
        Arc::new(Attachment::new(saved, Arc::default()).expect("good"))
    }

    fn disk(volume: u64) -> DiskId {
        DiskId { cluster: 1, volume: VolumeId(volume), snapshot: None }
    }

    fn kind(refused: Result<Arc<Attachment>, ControlRefusal>) -> ErrorKind {
        refused.err().expect("refused").kind
    }

    #[test]
    fn what_is_attached_is_there_once_and_found_by_either_name() {
        let mut table = AttachmentTable::default();
        let volume = |name: &str| Which::Volume(name.to_owned());
        let a = attachment(spec("a", "/a"));
        let b = attachment(spec("team/b", "/b"));
        table.add(&a).expect("room");
        table.add(&b).expect("room");
        assert_eq!(
            table.add(&attachment(spec("c", "/a"))).expect_err("the socket").kind,
            ErrorKind::Conflict
        );
        assert_eq!(
            table.add(&attachment(spec("a", "/c"))).expect_err("the volume").kind,
            ErrorKind::Conflict
        );
        assert_eq!(
            kind(table.find(&volume("a"), None)),
            ErrorKind::Conflict,
            "its attach is not answered"
        );
        assert!(table.kept().volumes.is_empty());
        table.keep(&a, true);
        table.keep(&b, true);
        assert!(Arc::ptr_eq(&table.find(&volume("a"), None).expect("there"), &a));
        assert!(Arc::ptr_eq(&table.find(&volume("/team/b"), None).expect("there"), &b));
        assert!(Arc::ptr_eq(&table.find(&Which::Socket("/b".into()), None).expect("there"), &b));
        assert_eq!(kind(table.find(&volume("c"), None)), ErrorKind::NotFound);
        assert_eq!(table.kept().volumes, [a.kept(), b.kept()]);
        table.keep(&a, false);
        assert_eq!(table.kept().volumes, [b.kept()]);
        table.remove(&attachment(spec("a", "/a")));
        assert_eq!(table.all().len(), 2, "that was another one");
        table.remove(&a);
        table.add(&attachment(spec("a", "/c"))).expect("it is gone");
        assert_eq!(table.close().len(), 2);
        assert_eq!(
            table.add(&attachment(spec("d", "/d"))).expect_err("closed").kind,
            ErrorKind::Unavailable
        );
    }

    #[test]
    fn a_volume_is_written_once_whatever_it_is_called() {
        let mut table = AttachmentTable::default();
        let reader = |name, socket| Spec { read_only: true, ..spec(name, socket) };
        table.add(&identified(spec("old", "/a"), 1)).expect("room");
        let refused = table.add(&identified(spec("new", "/b"), 1)).expect_err("it was renamed");
        assert_eq!(refused.kind, ErrorKind::Conflict);
        assert!(
            refused.message.contains(&disk(1).to_string()) && refused.message.contains("old on /a"),
            "{}",
            refused.message
        );
        table.add(&identified(reader("new", "/b"), 1)).expect("it is only read");
        table.add(&identified(spec("other", "/c"), 2)).expect("another volume");
    }

    #[test]
    fn a_name_that_moved_to_another_volume_does_not_find_the_one_that_had_it() {
        let mut table = AttachmentTable::default();
        let renamed = identified(spec("vm1", "/a"), 7);
        table.add(&renamed).expect("room");
        table.keep(&renamed, true);
        let vm1 = Which::Volume("vm1".to_owned());
        let refused = table.find(&vm1, Some(disk(8))).err().expect("another volume");
        assert!(
            refused.kind == ErrorKind::NotFound && refused.message.contains("on /a"),
            "{}",
            refused.message
        );
        assert!(table.find(&vm1, Some(disk(7))).is_ok());
        assert!(table.find(&vm1, None).is_ok(), "nobody else has the name");
        assert!(
            table.find(&Which::Volume("old".to_owned()), Some(disk(7))).is_ok(),
            "its new name"
        );
        let next = identified(spec("vm1", "/b"), 8);
        table.add(&next).expect("another volume");
        table.keep(&next, true);
        assert!(Arc::ptr_eq(&table.find(&vm1, Some(disk(8))).expect("there"), &next));
    }

    #[test]
    fn readers_of_one_volume_are_distinguished_by_socket() {
        let mut table = AttachmentTable::default();
        for socket in ["/a", "/b"] {
            let reader = attachment(Spec { read_only: true, ..spec("golden@v1", socket) });
            table.add(&reader).expect("room");
            table.keep(&reader, true);
        }
        assert_eq!(
            kind(table.find(&Which::Volume("golden@v1".to_owned()), None)),
            ErrorKind::Usage
        );
        assert!(table.find(&Which::Socket("/b".into()), None).is_ok());
    }

    #[test]
    fn there_is_a_limit() {
        let mut table = AttachmentTable::default();
        for i in 0..VHOST_VOLUMES_MAX {
            table.add(&attachment(spec(&format!("v{i}"), &format!("/{i}")))).expect("room");
        }
        assert_eq!(
            table.add(&attachment(spec("last", "/last"))).expect_err("full").kind,
            ErrorKind::NoSpace
        );
    }

    #[test]
    fn a_holder_is_saved_as_a_leftover_before_and_after_it_is_kept() {
        let mut table = AttachmentTable::default();
        let a = attachment(spec("a", "/a"));
        let leftover = a.kept().leftover().expect("it has a holder");
        table.add(&a).expect("room");
        assert_eq!(table.kept().leftovers, [leftover]);
        table.keep(&a, true);
        assert_eq!(table.kept().leftovers, []);
        table.remove(&a);
        assert_eq!(table.kept().leftovers, [leftover]);
    }
}
