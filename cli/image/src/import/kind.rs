//! Detects a file's type from its first and last bytes, using a signature table and no IO.
//!
//! Invariant: a file that matches no signature is never classified as a disk, so that a web page or
//! an unknown archive is not imported as one.

/// Bytes examined at the start of a file. The btrfs superblock is at 64 KiB.
pub(super) const HEAD_BYTES: usize = 68 << 10;
/// Bytes examined at the end. A fixed-size VHD has its only signature there.
pub(super) const TAIL_BYTES: usize = 512;
/// A file is text if this many leading bytes contain no zeros or control characters.
const TEXT_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    /// A raw disk with a partition table, a boot sector or a file system.
    Raw,
    /// QEMU copy-on-write.
    Qcow2,
    /// An image that `qemu-img` reads.
    Foreign(Driver),
    /// One compressed file.
    Packed(Packing),
    /// A tar archive, such as an OVA.
    Tar,
    /// Not a disk; carries an explanation for the user.
    NoDisk(&'static str),
    /// No signature matches.
    Unknown,
}

/// A format that is read by `qemu-img`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Driver {
    /// A qcow2 image with features that our own reader does not have.
    Qcow2,
    /// VMware.
    Vmdk,
    /// Virtual PC, Hyper-V, Azure.
    Vhd,
    /// Hyper-V.
    Vhdx,
    /// VirtualBox.
    Vdi,
}

impl Driver {
    pub(super) const fn qemu_name(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vhd => "vpc",
            Self::Vhdx => "vhdx",
            Self::Vdi => "vdi",
        }
    }

    /// The format's common name.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Vhd => "vhd",
            Self::Qcow2 | Self::Vmdk | Self::Vhdx | Self::Vdi => self.qemu_name(),
        }
    }
}

/// A compression format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Packing {
    /// RFC 1952.
    Gzip,
    /// xz-file-format.
    Xz,
    /// RFC 8878.
    Zstd,
    Bzip2,
}

const UNZIP: &str = "is a zip archive; name the file in it that you want: unzip -p ARCHIVE NAME | \
    ogee image import - VOLUME";
const ANDROID: &str = "is an Android sparse image; unpack it with simg2img";
const DESCRIPTOR: &str = "is only a VMDK descriptor, whose data are in other files; if \
    all of them are your own, add --allow-references";
const VMA: &str = "is a Proxmox backup (VMA); decompress it if needed, unpack it with \
    `vma extract FILE.vma NEW-FOLDER`, and import the raw disks in that folder";
const PBS: &str = "is only an index of Proxmox Backup Server; get the disk with \
    proxmox-backup-client restore";
pub(super) const ESXI_DELTA: &str = "holds only the changes since an ESXi snapshot (SEsparse or \
    VMFSsparse); merge it with its parents first: vmkfstools -i DESCRIPTOR.vmdk NEW.vmdk";
const RBD_DIFF: &str = "is a diff, not a whole disk; see: ogee image import-diff --help";
const RBD_V2: &str = "is in RBD's export format 2; export it again with --export-format 1";
const ZFS_STREAM: &str = "is a stream of zfs send; run zfs receive, and import the zvol";
const MEMORY: &str = "is the saved memory of a VM, not a disk image";
const ENCRYPTED: &str = "is an encrypted file; decrypt it first";
const FOR_QEMU: &str = "is a QED, Parallels, Bochs, cloop or DMG image; if you trust it, convert \
    it first: qemu-img convert -O qcow2 FILE NEW.qcow2";
const EWF: &str = "is a forensic image (EWF); unpack it with ewfexport";
const FILES: &str = "is an archive of files, not a disk image";
/// The trailer of a DMG: its signature, version 4, and its length.
const DMG_TRAILER: &[u8] = b"koly\0\0\0\x04\0\0\x02\0";

/// Offset, magic bytes and file type. The first match wins.
const SIGNATURES: &[(usize, &[u8], FileKind)] = &[
    (0, b"QFI\xfb", FileKind::Qcow2),
    (0, b"KDMV", FileKind::Foreign(Driver::Vmdk)),
    // An ESXi delta disk. Only its separate descriptor names the parent, so qemu-img would read
    // zeros in place of the parent's data.
    (0, b"COWD", FileKind::NoDisk(ESXI_DELTA)),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", FileKind::NoDisk(ESXI_DELTA)),
    (0, b"# Disk Descriptor", FileKind::NoDisk(DESCRIPTOR)),
    (0, b"conectix", FileKind::Foreign(Driver::Vhd)),
    (0, b"vhdxfile", FileKind::Foreign(Driver::Vhdx)),
    (64, b"\x7f\x10\xda\xbe", FileKind::Foreign(Driver::Vdi)),
    (0, b"\x1f\x8b", FileKind::Packed(Packing::Gzip)),
    (0, b"\xfd7zXZ\0", FileKind::Packed(Packing::Xz)),
    (0, b"\x28\xb5\x2f\xfd", FileKind::Packed(Packing::Zstd)),
    // A skippable frame, with which pzstd begins.
    (0, b"\x50\x2a\x4d\x18", FileKind::Packed(Packing::Zstd)),
    (0, b"BZh", FileKind::Packed(Packing::Bzip2)),
    (257, b"ustar", FileKind::Tar),
    (0, b"PK\x03\x04", FileKind::NoDisk(UNZIP)),
    (0, b"7z\xbc\xaf", FileKind::NoDisk("is a 7z archive; unpack it first")),
    (0, b"Rar!", FileKind::NoDisk("is a rar archive; unpack it first")),
    (0, b"\x04\x22\x4d\x18", FileKind::NoDisk("is compressed with lz4; unpack it first")),
    (0, b"!<arch>", FileKind::NoDisk("is a package or a library, not a disk image")),
    (0, b"%PDF", FileKind::NoDisk("is a PDF document, not a disk image")),
    (0, b"\x7fELF", FileKind::NoDisk("is a program, not a disk image")),
    (0, b"\x3a\xff\x26\xed", FileKind::NoDisk(ANDROID)),
    (0, b"QED\0", FileKind::NoDisk(FOR_QEMU)),
    (0, b"WithoutFreeSpace", FileKind::NoDisk(FOR_QEMU)),
    (0, b"WithouFreSpacExt", FileKind::NoDisk(FOR_QEMU)),
    (0, b"Bochs Virtual HD", FileKind::NoDisk(FOR_QEMU)),
    (0, b"#!/bin/sh\n#V2.0 Format", FileKind::NoDisk(FOR_QEMU)),
    (0, b"VMA\0", FileKind::NoDisk(VMA)),
    (0, b"\x2f\x7f\x41\xed\x91\xfd\x0f\xcd", FileKind::NoDisk(PBS)),
    (0, b"rbd diff v1\n", FileKind::NoDisk(RBD_DIFF)),
    (0, b"rbd diff v2\n", FileKind::NoDisk(RBD_V2)),
    (0, b"rbd image v2\n", FileKind::NoDisk(RBD_V2)),
    (8, b"\xac\xcb\xba\xf5\x02\0\0\0", FileKind::NoDisk(ZFS_STREAM)),
    (0, b"btrfs-stream\0", FileKind::NoDisk("is a stream of btrfs send; run btrfs receive")),
    (0, b"partclone-image", FileKind::NoDisk("is a Clonezilla image; unpack it with partclone")),
    (0, b"\0ntfsclone-image", FileKind::NoDisk("is an ntfsclone image; restore it to a file")),
    (0, b"PaRtImAgE-VoLuMe", FileKind::NoDisk("is a partimage file; restore it to a file")),
    (0, b"\xce\x24\xb9\xa2", FileKind::NoDisk("is an Acronis backup; convert it to VHD first")),
    (0, b"EVF\t\r\n\xff\0", FileKind::NoDisk(EWF)),
    (0, b"EVF2\r\n\x81\0", FileKind::NoDisk(EWF)),
    (0, b"QEVM", FileKind::NoDisk(MEMORY)),
    (0, b"LibvirtQemud", FileKind::NoDisk(MEMORY)),
    (0, b"MSWIM\0\0\0", FileKind::NoDisk(FILES)),
    (0, b"MSCF\0\0\0\0", FileKind::NoDisk(FILES)),
    (0, b"07070", FileKind::NoDisk(FILES)),
    (0, b"FsA0", FileKind::NoDisk(FILES)),
    (0, b"\xed\xab\xee\xdb", FileKind::NoDisk(FILES)),
    (0, b"\x89LZO\0", FileKind::NoDisk("is compressed with lzop; unpack it first")),
    (0, b"LZIP", FileKind::NoDisk("is compressed with lzip; unpack it first")),
    (0, b"\x02\x21\x4c\x18", FileKind::NoDisk("is compressed with lz4; unpack it first")),
    (0, b"\x5d\0\0\x80\0", FileKind::NoDisk("is compressed with lzma; unpack it first")),
    (0, b"Salted__", FileKind::NoDisk(ENCRYPTED)),
    (0, b"age-encryption.org/", FileKind::NoDisk(ENCRYPTED)),
    // Partition tables and boot sectors: GPT, MBR, Apple.
    (512, b"EFI PART", FileKind::Raw),
    (4096, b"EFI PART", FileKind::Raw),
    (510, b"\x55\xaa", FileKind::Raw),
    (512, b"PM\0\0", FileKind::Raw),
    // Disks without partitions: ISO 9660, ext2 to ext4, XFS, btrfs, LVM, LUKS, MD RAID, swap,
    // squashfs, f2fs, erofs.
    (32_769, b"CD001", FileKind::Raw),
    (1080, b"\x53\xef", FileKind::Raw),
    (0, b"XFSB", FileKind::Raw),
    (65_600, b"_BHRfS_M", FileKind::Raw),
    (512, b"LABELONE", FileKind::Raw),
    (0, b"LUKS\xba\xbe", FileKind::Raw),
    (0, b"\xfc\x4e\x2b\xa9", FileKind::Raw),
    (4096, b"\xfc\x4e\x2b\xa9", FileKind::Raw),
    (4086, b"SWAPSPACE2", FileKind::Raw),
    (0, b"hsqs", FileKind::Raw),
    (1024, b"\x10\x20\xf5\xf2", FileKind::Raw),
    (1024, b"\xe2\xe1\xf5\xe0", FileKind::Raw),
];

/// Classifies a file by its first [`HEAD_BYTES`] and last [`TAIL_BYTES`]. Both slices may be
/// shorter for a small file; `tail` is empty for a pipe.
pub(super) fn recognise(head: &[u8], tail: &[u8]) -> FileKind {
    if head.is_empty() {
        return FileKind::NoDisk("is empty");
    }
    if tail.starts_with(b"conectix") {
        return FileKind::Foreign(Driver::Vhd);
    }
    if tail.starts_with(DMG_TRAILER) {
        return FileKind::NoDisk(FOR_QEMU);
    }
    if let Some(kind) = by_signature(head) {
        return kind;
    }
    let start = &head[..head.len().min(TEXT_BYTES)];
    let is_text = |b: &u8| matches!(b, b'\t' | b'\n' | b'\r' | 0x0c | 0x20..=0x7e | 0x80..);
    if start.iter().all(is_text)
        && (std::str::from_utf8(start).map_or_else(|e| e.error_len().is_none(), |_| true))
    {
        let first = String::from_utf8_lossy(start).trim_start().to_lowercase();
        if ["<!doctype", "<html", "<?xml"].iter().any(|tag| first.starts_with(tag)) {
            return FileKind::NoDisk("is a web page, not a disk image; download it again");
        }
        return FileKind::NoDisk("is text, not a disk image");
    }
    FileKind::Unknown
}

/// Whether a file that is taken as a raw disk has the signature of something else.
pub(super) fn has_other_signature(head: &[u8]) -> bool {
    by_signature(head).is_some_and(|kind| kind != FileKind::Raw)
}

fn by_signature(head: &[u8]) -> Option<FileKind> {
    let has = |at: usize, magic| head.get(at..).is_some_and(|bytes| bytes.starts_with(magic));
    SIGNATURES.iter().find(|(at, magic, _)| has(*at, magic)).map(|(_, _, kind)| *kind)
}

/// The sector size that the disk was partitioned for. Only a GPT reveals it.
pub(super) fn gpt_sector_bytes(head: &[u8]) -> Option<u32> {
    let is_at = |at: usize| head.get(at..).is_some_and(|b| b.starts_with(b"EFI PART"));
    match (is_at(512), is_at(4096)) {
        (true, false) => Some(512),
        (false, true) => Some(4096),
        // Some hybrid images have both tables and work with either size.
        (true, true) | (false, false) => None,
    }
}

/// The least size of the disk according to its partition table or, without one, its file system.
pub(super) fn declared_bytes(head: &[u8]) -> Option<u64> {
    let readers = [gpt_disk_bytes, mbr_disk_bytes, xfs_bytes, iso_bytes, ext_bytes];
    readers.iter().find_map(|read| read(head))
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// `sb_dblocks` times `sb_blocksize` of an XFS superblock.
fn xfs_bytes(head: &[u8]) -> Option<u64> {
    let superblock = Some(head).filter(|s| s.starts_with(b"XFSB"))?;
    let block_bytes = u32::from_be_bytes(field(superblock, 4)?);
    u64::from_be_bytes(field(superblock, 8)?).checked_mul(block_bytes.into())
}

/// The size in the primary volume descriptor of ISO 9660 (ECMA-119, 8.4).
fn iso_bytes(head: &[u8]) -> Option<u64> {
    let descriptor = head.get(32_768..).filter(|d| d.starts_with(b"\x01CD001"))?;
    let blocks = u32::from_le_bytes(field(descriptor, 80)?);
    let block_bytes = u16::from_le_bytes(field(descriptor, 128)?);
    Some(u64::from(blocks) * u64::from(block_bytes))
}

/// `s_blocks_count` times the block size of an ext2, ext3 or ext4 superblock.
fn ext_bytes(head: &[u8]) -> Option<u64> {
    const INCOMPAT_64BIT: u64 = 0x80;
    let superblock = head.get(1024..).filter(|s| field(s, 0x38) == Some([0x53, 0xef]))?;
    let number = |at| field(superblock, at).map(u32::from_le_bytes).map(u64::from);
    // The two magic bytes may match by chance, so also require a real block size of at most 64 KiB.
    let block_bytes = 1024 << number(0x18).filter(|shift| *shift <= 6)?;
    let high = if number(0x60)? & INCOMPAT_64BIT == 0 { 0 } else { number(0x150)? };
    ((high << 32) | number(0x04)?).checked_mul(block_bytes)
}

/// The end of the last partition in an MBR, which does not reveal its sector size: we assume 512.
fn mbr_disk_bytes(head: &[u8]) -> Option<u64> {
    let entries = head.get(446..512)?.strip_suffix(b"\x55\xaa")?.chunks(16);
    // The boot sector of a file system has code or text here, and so no valid boot flags.
    if entries.clone().any(|entry| !matches!(entry[0], 0 | 0x80)) {
        return None;
    }
    let number = |b: &[u8]| u64::from(u32::from_le_bytes([b[0], b[1], b[2], b[3]]));
    // Byte 4 is the type. 0 is unused; 0xee protects a GPT and may claim any size.
    let used = entries.filter(|entry| !matches!(entry[4], 0 | 0xee));
    used.map(|entry| (number(&entry[8..]) + number(&entry[12..])) * 512).max()
}

/// The disk's size according to its GPT, whose backup header is in the last sector.
fn gpt_disk_bytes(head: &[u8]) -> Option<u64> {
    let sector = gpt_sector_bytes(head)?;
    let header = head.get(usize::try_from(sector).ok()?..)?;
    let number = |at: usize| header.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    // Byte 24: LBA of this header; byte 32: LBA of the other one.
    let last = if number(24)? == 1 { number(32)? } else { return None };
    last.checked_add(1)?.checked_mul(u64::from(sector))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(at: usize, magic: &[u8]) -> Vec<u8> {
        let mut head = vec![0; HEAD_BYTES];
        head[at..at + magic.len()].copy_from_slice(magic);
        head
    }

    #[test]
    fn every_signature_is_found_where_it_lies() {
        for (at, magic, kind) in SIGNATURES {
            assert_eq!(recognise(&with(*at, magic), &[]), *kind, "{magic:?}");
        }
        assert_eq!(recognise(&with(510, b"\x55\xaa"), b"conectix"), FileKind::Foreign(Driver::Vhd));
    }

    #[test]
    fn what_nobody_knows_is_no_disk() {
        assert_eq!(recognise(&[0; HEAD_BYTES], &[]), FileKind::Unknown);
        assert_eq!(recognise(&[7, 200, 0, 1], &[]), FileKind::Unknown);
        for (bytes, word) in [
            (&b""[..], "empty"),
            (b"\r\n <!DOCTYPE html><title>404", "web page"),
            (b"{\"error\": \"not found\"}\n", "text"),
            ("d\u{e9}j\u{e0} vu".as_bytes(), "text"),
        ] {
            assert!(
                matches!(recognise(bytes, &[]), FileKind::NoDisk(text) if text.contains(word)),
                "{word}"
            );
        }
    }

    #[test]
    fn an_mbr_says_where_its_last_partition_ends() {
        let mut head = with(510, b"\x55\xaa");
        assert_eq!(declared_bytes(&head), None);
        head[446..462].copy_from_slice(&[0x80, 0, 0, 0, 0x83, 0, 0, 0, 8, 0, 0, 0, 0, 1, 0, 0]);
        head[462..478].copy_from_slice(&[0, 0, 0, 0, 0xee, 0, 0, 0, 1, 0, 0, 0, 9, 9, 9, 9]);
        assert_eq!(declared_bytes(&head), Some(264 * 512));
        head[478..485].copy_from_slice(b"BOOTMGR");
        assert_eq!(declared_bytes(&head), None);
    }

    #[test]
    fn a_gpt_says_for_which_sectors_it_is() {
        assert_eq!(gpt_sector_bytes(&with(512, b"EFI PART")), Some(512));
        assert_eq!(gpt_sector_bytes(&with(4096, b"EFI PART")), Some(4096));
        assert_eq!(gpt_sector_bytes(&with(510, b"\x55\xaa")), None);
        let mut head = with(4096, b"EFI PART");
        assert_eq!(gpt_disk_bytes(&head), None);
        head[4096 + 24] = 1;
        head[4096 + 33] = 1;
        assert_eq!(gpt_disk_bytes(&head), Some(257 * 4096));
    }
}
