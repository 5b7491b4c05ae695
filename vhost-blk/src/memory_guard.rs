//! Prevents a fault in one guest's memory from killing the process
//! (docs/internals/guest-memory.md).
//!
//! An access to a mapped file raises SIGBUS if the file has shrunk or has no room for the page. The
//! handler marks that guest's memory as lost, and then maps zeros over the region, so that the
//! access can finish. Invariant: **check [`MemoryGuard::is_lost`] after you access guest memory,
//! and before you act on the result.**
#![allow(unsafe_code)]

use rustix::fs::{SealFlags, fcntl_get_seals, fstatfs};
use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Once, OnceLock, PoisonError, RwLock, Weak};
use vm_memory::MmapRegion;

/// Watches the memory regions of one connection.
#[derive(Debug, Default)]
pub(crate) struct MemoryGuard {
    lost: Arc<AtomicBool>,
}

struct WatchedRegion {
    addresses: Range<usize>,
    /// The mapping behind `addresses`. This reference dies before the addresses are unmapped, so
    /// while it is alive they are known to be still mapped.
    mapping: Weak<MmapRegion>,
    lost: Arc<AtomicBool>,
}

impl WatchedRegion {
    fn is_mapped(&self) -> bool {
        self.mapping.strong_count() > 0
    }
}

/// An entry of a list that the signal handler can read without waiting. Slots are reused, but never
/// freed. Only a slot whose region is gone is ever locked for writing.
struct Slot {
    /// The standard library's lock is a plain futex, so `try_read` is safe in a signal handler.
    region: RwLock<WatchedRegion>,
    next: OnceLock<Box<Slot>>,
}

static SLOTS: OnceLock<Box<Slot>> = OnceLock::new();

impl MemoryGuard {
    /// Catches faults in `mapping` for as long as it exists.
    pub(crate) fn watch(&self, mapping: &Arc<MmapRegion>) {
        static HANDLER: Once = Once::new();
        static WRITER: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        HANDLER.call_once(install_handler);
        let start = mapping.as_ptr().addr();
        let region = WatchedRegion {
            addresses: start..start + mapping.size(),
            mapping: Arc::downgrade(mapping),
            lost: Arc::clone(&self.lost),
        };
        let _writer = WRITER.lock();
        let mut link = &SLOTS;
        while let Some(slot) = link.get() {
            let is_used = slot.region.read().unwrap_or_else(PoisonError::into_inner).is_mapped();
            if !is_used {
                *slot.region.write().unwrap_or_else(PoisonError::into_inner) = region;
                return;
            }
            link = &slot.next;
        }
        link.get_or_init(|| Box::new(Slot { region: RwLock::new(region), next: OnceLock::new() }));
    }

    /// Whether guest memory is lost. If false, all earlier accesses by this thread reached the
    /// guest's real memory.
    pub(crate) fn is_lost(&self) -> bool {
        fence(Ordering::SeqCst);
        self.lost.load(Ordering::SeqCst)
    }
}

fn install_handler() {
    // SAFETY: zeros are a valid `sigaction`, and the handler has the signature for SA_SIGINFO.
    let result = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_sigbus as *const () as libc::sighandler_t;
        action.sa_flags = libc::SA_SIGINFO;
        libc::sigaction(libc::SIGBUS, &raw const action, std::ptr::null_mut())
    };
    assert_eq!(result, 0, "sigaction fails only for invalid arguments");
}

/// The SIGBUS handler. It must neither allocate nor block.
extern "C" fn on_sigbus(signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    // SAFETY: the kernel passes a fully initialized `siginfo_t`.
    let (code, address) = unsafe { ((*info).si_code, (*info).si_addr().addr()) };
    // Recover only from these codes, which mean that the interrupted instruction itself accessed
    // the address. Any other SIGBUS ends the process as usual.
    if matches!(code, libc::BUS_ADRERR | libc::BUS_MCEERR_AR) && replace_region(address) {
        return;
    }
    // SAFETY: both calls are async-signal-safe. The process ends when the handler returns.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}

/// Maps zeros over the watched region that this thread is accessing at `address`, if there is one.
fn replace_region(address: usize) -> bool {
    let found = std::iter::successors(SLOTS.get(), |slot| slot.next.get())
        .filter_map(|slot| slot.region.try_read().ok())
        .find(|region| region.addresses.contains(&address) && region.is_mapped());
    let Some(region) = found else { return false };
    // Mark the memory as lost before mapping the zeros. Other threads then read the zeros without a
    // fault, and only this flag tells them that the data is not the guest's.
    region.lost.store(true, Ordering::SeqCst);
    let start = std::ptr::without_provenance_mut(region.addresses.start);
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: the range is exactly one `MmapRegion`. The interrupted code borrows it, so it stays
    // mapped. All its users expect that another process changes its bytes at any time.
    unsafe { libc::mmap(start, region.addresses.len(), access, flags, -1, 0) == start }
}

/// The page size of a file on hugetlbfs; `None` for other files.
pub(crate) fn huge_page_bytes(file: &File) -> io::Result<Option<u64>> {
    let about = fstatfs(file)?;
    // Compare as `i128`, because the integer types of these two values depend on the platform.
    let is_huge = i128::from(about.f_type) == i128::from(libc::HUGETLBFS_MAGIC);
    Ok(u64::try_from(about.f_bsize).ok().filter(|_| is_huge))
}

/// Whether a mapping of this file can never raise SIGBUS, whatever the front end does, so that it
/// needs no guard. A seal is not enough for huge pages, because the host may run out of them.
pub(crate) fn cannot_fault(file: &File) -> bool {
    fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK))
        && matches!(huge_page_bytes(file), Ok(None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, fcntl_add_seals, memfd_create};
    use std::os::unix::fs::FileExt;
    use vm_memory::{Bytes, FileOffset, VolatileMemory};

    /// A watched region that begins with a 7.
    fn watched() -> (File, Arc<MmapRegion>, MemoryGuard) {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[7], 0).unwrap();
        let offset = FileOffset::new(file.try_clone().unwrap(), 0);
        let mapping = Arc::new(MmapRegion::from_file(offset, 4096).unwrap());
        let guard = MemoryGuard::default();
        guard.watch(&mapping);
        (file, mapping, guard)
    }

    fn first_byte(mapping: &MmapRegion) -> u8 {
        mapping.as_volatile_slice().read_obj(0).unwrap()
    }

    /// The host needs no free huge page for this.
    #[test]
    #[ignore = "needs a kernel with hugetlbfs"]
    fn a_fault_in_huge_pages_is_caught_too() {
        let flags = MemfdFlags::HUGETLB | MemfdFlags::ALLOW_SEALING;
        let file = File::from(memfd_create("huge", flags).unwrap());
        let bytes = usize::try_from(huge_page_bytes(&file).unwrap().unwrap()).unwrap();
        let offset = FileOffset::new(file.try_clone().unwrap(), 0);
        let mapping = Arc::new(MmapRegion::from_file(offset, bytes).unwrap());
        let guard = MemoryGuard::default();
        guard.watch(&mapping);
        file.set_len(0).unwrap();
        assert_eq!((first_byte(&mapping), guard.is_lost()), (0, true));
        fcntl_add_seals(&file, SealFlags::SHRINK).unwrap();
        assert!(!cannot_fault(&file));
    }

    #[test]
    fn every_thread_that_reads_the_zeros_knows_it_and_other_guests_keep_their_memory() {
        let (_file, neighbour, neighbours_guard) = watched();
        for _ in 0..200 {
            let (file, mapping, guard) = watched();
            std::thread::scope(|scope| {
                for _ in 0..3 {
                    scope.spawn(|| {
                        while first_byte(&mapping) == 7 {
                            drop(watched());
                        }
                        assert!(guard.is_lost());
                    });
                }
                file.set_len(0).unwrap();
            });
        }
        assert_eq!((first_byte(&neighbour), neighbours_guard.is_lost()), (7, false));
        let slots = std::iter::successors(SLOTS.get(), |slot| slot.next.get()).count();
        assert!(slots < 100, "{slots} slots: they are not reused");
    }
}
