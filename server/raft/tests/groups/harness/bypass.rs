//! A WAL bypass for whole commands: one file for each.

use super::machine::Watched;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::checksum::crc32c_append;
use ogee_raft::{LogPos, WalBypass};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub struct FileBypass {
    pub dir: PathBuf,
    pub watched: Arc<Watched>,
}

impl FileBypass {
    /// The command that a reference means.
    pub fn find(&self, reference: &Bytes) -> Option<Bytes> {
        std::fs::read(self.dir.join(std::str::from_utf8(reference).expect("a name")))
            .ok()
            .map(Bytes::from)
    }
}

impl WalBypass for FileBypass {
    fn expect(&self, _pos: LogPos, command: &Bytes) -> bool {
        command.len() > 1000
    }

    fn write_data(&self, commands: Vec<(LogPos, Bytes)>) -> BoxFuture<'_, Vec<Option<Bytes>>> {
        std::fs::create_dir_all(&self.dir).expect("a folder");
        Box::pin(async move {
            let mut bypass_paused = self.watched.bypass_paused.subscribe();
            // An error cannot be: the sender lives in `watched`.
            let _ = bypass_paused.wait_for(|bypass_paused| !*bypass_paused).await;
            let ms = self.watched.bypass_ms_each.load(Ordering::Relaxed) * commands.len() as u64;
            if ms > 0 {
                tokio::time::sleep(std::time::Duration::from_millis(ms)).await;
            }
            let write = |(pos, command): (LogPos, Bytes)| {
                // Every seventh stays in the log.
                (pos.index % 7 != 0).then(|| {
                    let name = format!("{}-{}", pos.index, pos.term.0);
                    std::fs::write(self.dir.join(&name), &command).expect("write the file");
                    self.watched.bypassed.fetch_add(1, Ordering::Relaxed);
                    Bytes::from(name)
                })
            };
            commands.into_iter().map(write).collect()
        })
    }

    fn checksum(&self, before: u32, command: &Bytes) -> Option<u32> {
        (command == "damaged").then(|| crc32c_append(before, b"correct"))
    }

    fn refused(&self, _index: u64, command: &Bytes) {
        self.watched.refused.fetch_add(u64::from(command == "damaged"), Ordering::Relaxed);
    }

    fn command_bytes(&self, reference: &Bytes) -> usize {
        self.find(reference).map_or(0, |command| command.len())
    }

    fn read_back(&self, reference: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        self.watched.read_back.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move { self.find(&reference) })
    }
}
