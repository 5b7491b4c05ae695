//! What people have, made by the tools that they use, into a device in memory: every format and
//! packing, files that are no disks, images of outsiders, and images that somebody writes to.

use super::checksum::WantedChecksum;
use super::fit::{rounded_up, sector_bytes, warnings};
use super::open::{Image, ImageFormat, ImageRequest, OpenedImage};
use super::qemu::SafetyOverrides;
use super::web::tests::{Server, whole};
use crate::error::{CliError, ErrorKind};
use ogee_cli_support::progress::Progress;
use ogee_client::{BlockDevice, MemoryDevice};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

const DISK_BYTES: usize = 12 << 20;

/// A disk with a partition table, data in its middle and in its last sector.
fn disk() -> Vec<u8> {
    let mut bytes = vec![0; DISK_BYTES];
    let mut rng = StdRng::seed_from_u64(5);
    let mut noise = |part: &mut [u8]| rng.fill_bytes(part);
    noise(&mut bytes[(5 << 20) - 300_000..(5 << 20) + 300_000]);
    noise(&mut bytes[DISK_BYTES - 512..]);
    bytes[510..512].copy_from_slice(&[0x55, 0xaa]);
    bytes
}

/// Runs a line of shell in `folder`.
fn sh(folder: &Path, line: &str) {
    let done =
        Command::new("bash").args(["-ec", line]).current_dir(folder).output().expect("bash runs");
    assert!(done.status.success(), "{line}: {}", String::from_utf8_lossy(&done.stderr));
}

fn folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir_in("/var/tmp").expect("a folder");
    std::fs::write(folder.path().join("disk.raw"), disk()).expect("written");
    folder
}

const NOTHING: SafetyOverrides = SafetyOverrides { references: false, force_share: false };

async fn open_with(
    path: &Path,
    format: ImageFormat,
    allowed: SafetyOverrides,
) -> Result<Image, CliError> {
    open_wanted(ImageRequest {
        path: path.to_owned(),
        format,
        allowed,
        checksum: None,
        public_only: false,
    })
    .await
}

async fn open_wanted(wanted: ImageRequest) -> Result<Image, CliError> {
    match OpenedImage::open(wanted).await? {
        OpenedImage::Ready(image) => Ok(image),
        OpenedImage::Packed(packed) => packed.unpack(&Progress::new("test", 0, true)).await,
    }
}

async fn open(path: &Path) -> Result<Image, CliError> {
    open_with(path, ImageFormat::Auto, NOTHING).await
}

async fn content(image: Image) -> Result<Vec<u8>, CliError> {
    let size = |bytes| usize::try_from(bytes).expect("a small disk").next_multiple_of(4096);
    let device = MemoryDevice::new(size(image.size_bytes()));
    let grow = async |bytes| {
        device.resize(size(bytes));
        Ok(())
    };
    image.upload(&device, &Progress::new("test", 0, true), grow).await?;
    let len = u32::try_from(device.info().size_bytes).expect("a small disk");
    Ok(device.read(0, len).await.expect("read").to_vec())
}

/// `qemu-img` reads the `imported` bytes from the file `original` too.
fn assert_qemu_agrees(folder: &Path, imported: &[u8], original: &str, format: &str) {
    std::fs::write(folder.join("imported.raw"), imported).expect("written");
    sh(folder, &format!("qemu-img compare -f raw -F {format} imported.raw {original} >&2"));
}

/// The file `image` is the disk of [`disk`]; a format may round its size up. `original` is the same
/// image without its packing.
async fn assert_whole(folder: &Path, allowed: SafetyOverrides, original: &str, format: &str) {
    let path = &folder.join("image");
    let image = open_with(path, ImageFormat::Auto, allowed)
        .await
        .unwrap_or_else(|e| panic!("{}: {}", path.display(), e.chain()));
    let bytes =
        content(image).await.unwrap_or_else(|e| panic!("{}: {}", path.display(), e.chain()));
    assert!(bytes.starts_with(&disk()), "{} has other content", path.display());
    assert!(bytes[DISK_BYTES..].iter().all(|b| *b == 0), "{} has more content", path.display());
    assert_qemu_agrees(folder, &bytes, original, format);
}

async fn refused(path: &Path) -> String {
    let error = open(path).await.map(|_| ()).expect_err("must be refused");
    assert_eq!(error.kind(), ErrorKind::Usage, "{}", error.chain());
    error.chain()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn every_format_gives_the_disk_that_is_in_it() {
    let formats = [
        ("raw", ""),
        ("qcow2", ""),
        ("qcow2", "-c -o compression_type=zlib"),
        ("qcow2", "-c -o compression_type=zstd"),
        ("qcow2", "-o compat=0.10"),
        ("qcow2", "-o compression_type=zstd"),
        ("qcow2", "-o extended_l2=on"),
        ("vmdk", "-o subformat=monolithicSparse"),
        ("vmdk", "-o subformat=streamOptimized"),
        ("vpc", "-o subformat=dynamic,force_size=on"),
        ("vpc", "-o subformat=dynamic"),
        ("vpc", "-o subformat=fixed,force_size=on"),
        ("vhdx", "-o subformat=dynamic"),
        ("vhdx", "-o subformat=fixed"),
        ("vdi", "-o static=off"),
        ("vdi", "-o static=on"),
    ];
    for (format, options) in formats {
        let folder = folder();
        sh(folder.path(), &format!("qemu-img convert -f raw -O {format} {options} disk.raw image"));
        assert_whole(folder.path(), NOTHING, "image", format).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn what_is_packed_is_unpacked() {
    let ways = [
        ("gzip -c disk.raw > image", "disk.raw", "raw"),
        ("xz -1c disk.raw > image", "disk.raw", "raw"),
        ("zstd -qc disk.raw > image", "disk.raw", "raw"),
        ("bzip2 -c disk.raw > image", "disk.raw", "raw"),
        (
            "(head -c 5M disk.raw | gzip; tail -c +5242881 disk.raw | gzip) > image",
            "disk.raw",
            "raw",
        ),
        ("gzip -1c disk.raw | xz -1 > image", "disk.raw", "raw"),
        (
            "qemu-img convert -f raw -O vpc -o subformat=fixed,force_size=on disk.raw a; gzip -1c a > image",
            "a",
            "vpc",
        ),
        ("qemu-img convert -O qcow2 disk.raw a.qcow2; xz -1c a.qcow2 > image", "a.qcow2", "qcow2"),
        (
            "qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw a.vmdk; echo '<?xml?>' > a.ovf; tar cf image a.ovf a.vmdk",
            "a.vmdk",
            "vmdk",
        ),
        (
            "qemu-img convert -O vpc -o subformat=fixed,force_size=on disk.raw a.vhd; tar czf image a.vhd",
            "a.vhd",
            "vpc",
        ),
        ("fallocate -d disk.raw; tar --format=oldgnu -Sczf image disk.raw", "disk.raw", "raw"),
    ];
    for (way, original, format) in ways {
        let folder = folder();
        sh(folder.path(), way);
        assert_whole(folder.path(), NOTHING, original, format).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img and sfdisk"]
async fn what_is_no_disk_is_refused() {
    let cases = [
        (": > image", "is empty"),
        ("echo '<html><title>404</title>' > image", "web page"),
        ("echo 'not found' > image", "is text"),
        ("echo 'not found' | gzip > image", "is text"),
        ("printf 'PK\\003\\004....' > image", "unzip -p"),
        ("head -c 1M /dev/zero > image", "--format raw"),
        ("head -c 1M /dev/zero | gzip > image", "--format raw"),
        ("echo a > a; tar cf image a", "no recognised disk image"),
        (
            "truncate -s 12M image; echo 'label: gpt' | sfdisk -q image; truncate -s 9M image",
            "truncated",
        ),
        ("echo ,, | sfdisk -q disk.raw; head -c 9M disk.raw > image", "truncated"),
        (
            "echo ,, | sfdisk -q disk.raw; truncate -s 9M disk.raw; \
             qemu-img convert -O vmdk disk.raw image",
            "--format vmdk",
        ),
        ("truncate -s 2M blank; tar cf image disk.raw blank", "may be a disk"),
        ("truncate -s 2M blank; tar --format=oldgnu -Scf image blank disk.raw", "may be a disk"),
        ("cp disk.raw b.raw; tar cf image disk.raw b.raw", "several disks"),
        ("fallocate -d disk.raw; tar --format=posix -Scf image disk.raw", "unsupported tar format"),
        (
            "cp disk.raw image; for i in 1 2 3 4 5; do gzip -1 image; mv image.gz image; done",
            "too many nested archives",
        ),
    ];
    for (way, word) in cases {
        let folder = folder();
        sh(folder.path(), way);
        let line = refused(&folder.path().join("image")).await;
        assert!(line.contains(word), "{way}: {line}");
    }
    let folder = folder();
    sh(folder.path(), "head -c 1M /dev/zero > image; gzip -1c disk.raw | head -c 100K > cut");
    let zeros = open_with(&folder.path().join("image"), ImageFormat::Raw, NOTHING)
        .await
        .expect("the user said so");
    assert_eq!(zeros.size_bytes(), 1 << 20);
    let cut = open(&folder.path().join("cut")).await.expect("its beginning is good");
    let cut = content(cut).await.expect_err("truncated");
    assert!(cut.chain().contains("truncated"), "{}", cut.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_advised_to_import_another_format_as_raw() {
    let cases = [
        (r"printf 'VMA\0\0\0\0\1' > image; truncate -s 1M image", "vma extract"),
        (r"printf 'VMA\0\0\0\0\1' | gzip > image", "vma extract"),
        (r"printf '\xbe\xba\xfe\xca' > image; truncate -s 1M image", "vmkfstools"),
        (r"printf 'COWD\1' > image; truncate -s 1M image", "vmkfstools"),
        (r"printf 'rbd diff v1\ns\0' > image", "import-diff"),
        (r"printf 'koly\0\0\0\4\0\0\2' | cat disk.raw - > image; truncate -s %512 image", "DMG"),
        ("mkdir Ref:7; head -c 1M disk.raw > Ref:7/00000000; tar cf image Ref:7", "XVA"),
        ("head -c 70001 /dev/zero > image", "whole sectors"),
    ];
    for (way, word) in cases {
        let folder = folder();
        sh(folder.path(), way);
        let line = refused(&folder.path().join("image")).await;
        assert!(line.contains(word) && !line.contains("--format raw"), "{way}: {line}");
        if word == "vmkfstools" {
            let forced = open_with(&folder.path().join("image"), ImageFormat::Vmdk, NOTHING).await;
            assert!(forced.is_err_and(|error| error.chain().contains(word)), "{way}");
        }
    }
}

/// Each of these would put the file `secret` of this host into the volume.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn an_image_gets_no_other_file_of_the_host() {
    let flat = "RW 20480 FLAT \\\"$PWD/secret\\\" 0";
    let description = format!(
        "printf '# Disk DescriptorFile\\nversion=1\\nCID=fffffffe\\nparentCID=ffffffff\\ncreateType=\"monolithicFlat\"\\n' > d; \
         echo \"{flat}\" >> d"
    );
    let cases = [
        "qemu-img create -q -f qcow2 -b $PWD/secret -F raw image".to_owned(),
        "qemu-img create -q -f qcow2 -b $PWD/secret -F raw a; gzip -c a > image".to_owned(),
        "qemu-img create -q -f qcow2 -o extended_l2=on -b $PWD/secret -F raw image".to_owned(),
        "qemu-img create -q -f qcow2 -o data_file=$PWD/secret,data_file_raw=on image 10M".to_owned(),
        "qemu-img convert -O vmdk secret base; qemu-img create -q -f vmdk -b $PWD/base -F vmdk image".to_owned(),
        format!("{description}; cp d image"),
        // A sparse VMDK of no capacity, whose description names the file.
        format!("{description}; (printf 'KDMV\\1\\0\\0\\0'; head -c 20 /dev/zero; printf '\\1'; head -c 483 /dev/zero; cat d) > image"),
    ];
    for way in cases {
        let folder = folder();
        sh(folder.path(), &format!("cp disk.raw secret; {way}"));
        let line = refused(&folder.path().join("image")).await;
        assert!(line.contains("--allow-references"), "{way}: {line}");
        assert!(!line.contains("qemu-img"), "the advice would read the other file: {line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn images_of_several_files_are_read_when_the_user_allows_it() {
    let allowed = SafetyOverrides { references: true, force_share: false };
    for (way, format) in [
        ("qemu-img create -q -f qcow2 -b disk.raw -F raw image", "qcow2"),
        ("qemu-img convert -O qcow2 -o data_file=data,data_file_raw=on disk.raw image", "qcow2"),
        ("qemu-img convert -O vmdk -o subformat=monolithicFlat disk.raw image", "vmdk"),
        ("qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse disk.raw image", "vmdk"),
    ] {
        let folder = folder();
        sh(folder.path(), way);
        assert_whole(folder.path(), allowed, "image", format).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn a_streamed_overlay_can_refer_only_to_absolute_paths() {
    let allowed = SafetyOverrides { references: true, force_share: false };
    let folder = folder();
    let pack = |backing: &str| {
        let create = format!("qemu-img create -q -f qcow2 -b {backing} -F raw overlay");
        sh(folder.path(), &format!("{create}; gzip -c overlay > image"));
    };
    pack("disk.raw");
    let opened = open_with(&folder.path().join("image"), ImageFormat::Auto, allowed).await;
    let line = opened.map(drop).expect_err("it has no folder").chain();
    assert!(line.contains("'disk.raw'") && line.contains("give its path"), "{line}");
    assert!(!line.contains("/proc"), "{line}");
    pack("$PWD/disk.raw");
    assert_whole(folder.path(), allowed, "overlay", "qcow2").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img and sfdisk"]
async fn an_image_whose_file_is_cut_short_is_refused() {
    let convert = |options: &str| format!("qemu-img convert -f raw -O {options} disk.raw image");
    let backed =
        "qemu-img convert -O vdi disk.raw base; qemu-img create -q -f qcow2 -b base -F vdi image";
    let split = "qemu-img create -q -f vmdk -o subformat=twoGbMaxExtentSparse image 3G; \
        qemu-io -c 'write 0 1M' -c 'write 2G 4M' image";
    // How it is made, the file that loses its last 2 MiB, and what the error says.
    let cases = [
        (convert("vmdk"), "image", "image is truncated"),
        (convert("vdi"), "image", "image is truncated"),
        (convert("vdi -o static=on"), "image", "image is truncated"),
        (convert("qcow2 -o compression_type=zstd"), "image", "image is truncated"),
        (convert("qcow2 -o extended_l2=on"), "image", "image is truncated"),
        (convert("qcow2 -o data_file=data"), "data", "data is truncated"),
        (convert("vmdk -o subformat=monolithicFlat"), "image-flat", "image-flat is truncated"),
        (backed.to_owned(), "base", "base is truncated"),
        (split.to_owned(), "image-s002", "image-s002 is truncated"),
        // Without its footer this is a raw disk, and its partition table tells.
        (convert("vpc -o subformat=fixed,force_size=on"), "image", "image is truncated"),
        // qemu-img notices these itself.
        (convert("vmdk -o subformat=streamOptimized"), "image", "error while reading"),
        (convert("vpc"), "image", "truncated"),
        (convert("vhdx -o block_size=1M"), "image", "Could not open"),
    ];
    for (way, file, word) in cases {
        let folder = folder();
        let fill = "head -c 12M /dev/urandom > disk.raw; echo ,, | sfdisk -q disk.raw";
        sh(folder.path(), &format!("{fill}; {way}; truncate -s -2M {file}"));
        let allowed = SafetyOverrides { references: file != "image", force_share: false };
        let copy = async {
            let image = open_with(&folder.path().join("image"), ImageFormat::Auto, allowed).await?;
            let device = MemoryDevice::new(DISK_BYTES);
            let quiet = Progress::new("test", 0, true);
            image.upload(&device, &quiet, async |_| Ok(())).await
        };
        let said = copy.await.expect_err(&way).chain();
        assert!(said.contains(word), "{way}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs mkfs"]
async fn a_file_system_without_partitions_is_refused_if_it_is_cut_short() {
    let iso = concat!(env!("CARGO_MANIFEST_DIR"), "/src/import/samples/genisoimage.iso.gz");
    let ways = [
        "mkfs.ext2 -q -b 1024 image 8M",
        "mkfs.ext4 -q -b 4096 -O 64bit image 8M",
        "truncate -s 320M image; mkfs.xfs -q image",
        &format!("zcat {iso} >image"),
    ];
    for way in ways {
        let folder = folder();
        let image = folder.path().join("image");
        sh(folder.path(), way);
        open(&image).await.expect(way);
        sh(folder.path(), "truncate -s -512 image");
        assert!(refused(&image).await.contains("is truncated"), "{way}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn a_whole_image_may_end_in_the_middle_of_a_cluster() {
    for options in ["qcow2 -o extended_l2=on", "qcow2 -o compression_type=zstd", "vmdk", "vdi"] {
        let folder = folder();
        let make = format!(
            "truncate -s +4K disk.raw; qemu-img convert -f raw -O {options} disk.raw image; \
             qemu-io -c 'write 12M 4k' -c 'write 1M 4k' image"
        );
        sh(folder.path(), &make);
        let image = open(&folder.path().join("image")).await.expect("an image");
        let format = image.format_name();
        assert_qemu_agrees(folder.path(), &content(image).await.expect(options), "image", format);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn a_fifo_is_streamed() {
    // With references, qemu-img must still read the spooled image and not the path.
    let allowed = SafetyOverrides { references: true, force_share: false };
    for (file, format) in [("disk.raw", "raw"), ("disk.vmdk", "vmdk")] {
        let folder = folder();
        sh(folder.path(), "qemu-img convert -O vmdk disk.raw disk.vmdk; mkfifo image");
        let bytes = std::fs::read(folder.path().join(file)).expect("read");
        let fifo = folder.path().join("image");
        let writer = std::thread::spawn(move || std::fs::write(fifo, bytes));
        assert_whole(folder.path(), allowed, file, format).await;
        writer.join().expect("ended").expect("written");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn an_iso_is_a_raw_disk() {
    let folder = folder();
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/src/import/samples/genisoimage.iso.gz");
    sh(folder.path(), &format!("gzip -dc {sample} > image"));
    let image = open(&folder.path().join("image")).await.expect("an image");
    assert_qemu_agrees(folder.path(), &content(image).await.expect("copied"), "image", "raw");
}

/// A QEMU program that has the image open for writing.
fn writer(folder: &Path, format: &str) -> Child {
    let mut command = Command::new("qemu-io");
    command
        .args(["-f", format, "image"])
        .current_dir(folder)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut child = command.spawn().expect("qemu-io runs");
    child.stdin.as_mut().expect("a pipe").write_all(b"write 1M 4k\n").expect("asked");
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("answered");
    assert!(line.contains("wrote"), "{line}");
    child
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn an_image_that_a_vm_writes_to_is_refused() {
    for format in ["raw", "qcow2", "vmdk"] {
        let folder = folder();
        sh(folder.path(), &format!("qemu-img convert -f raw -O {format} disk.raw image"));
        let path = folder.path().join("image");
        let mut vm = writer(folder.path(), format);
        let error = open(&path).await.map(|_| ()).expect_err("must be refused");
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert!(error.chain().contains("a running VM writes to"), "{}", error.chain());
        let forced = SafetyOverrides { references: false, force_share: true };
        let shared = open_with(&path, ImageFormat::Auto, forced).await.expect("the user said so");
        content(shared).await.expect("copied");
        drop(vm.stdin.take());
        assert!(vm.wait().expect("ended").success());
        let image = open(&path).await.expect("the VM has ended");
        let started = Command::new("qemu-io")
            .args(["-f", format, "-c", "quit", "image"])
            .current_dir(folder.path())
            .output();
        assert!(
            !started.expect("qemu-io runs").status.success(),
            "no VM starts on it during the copy"
        );
        content(image).await.expect("copied");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_written_to_during_the_copy_is_an_error() {
    let folder = folder();
    let path = folder.path().join("disk.raw");
    let image = open(&path).await.expect("an image");
    let file = std::fs::File::options().append(true).open(&path).expect("opened");
    (&file).write_all(&[0; 512]).expect("a download continues");
    let error = content(image).await.expect_err("a mixture");
    assert_eq!(error.kind(), ErrorKind::Conflict, "{}", error.chain());
}

/// What `sha256sum` says of a file.
fn sha256(folder: &Path, file: &str) -> String {
    let done = Command::new("sha256sum").arg(file).current_dir(folder).output();
    String::from_utf8_lossy(&done.expect("sha256sum runs").stdout).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn an_image_from_the_web_has_the_checksum_of_its_publisher() {
    let folder = folder();
    let make = "gzip -1c disk.raw > disk.raw.gz; qemu-img convert -O qcow2 disk.raw disk.qcow2";
    sh(folder.path(), make);
    for name in ["disk.raw", "disk.raw.gz", "disk.qcow2"] {
        let file = std::fs::read(folder.path().join(name)).expect("read");
        let list = sha256(folder.path(), name);
        let server = Server::start(move |_, head| match head.starts_with("get /sha256sums") {
            true => whole("", list.as_bytes()),
            // Some servers say so of files that are compressed themselves.
            false => whole("Content-Encoding: gzip\r\n", &file),
        });
        let good = server.address("SHA256SUMS");
        let wrong = format!("sha256:{}", "0".repeat(64));
        let get = async |checksum: &str| {
            let checksum = Some(WantedChecksum::parse(checksum).expect("a checksum"));
            let path = server.address(name).into();
            let format = ImageFormat::Auto;
            content(
                open_wanted(ImageRequest {
                    path,
                    format,
                    allowed: NOTHING,
                    checksum,
                    public_only: false,
                })
                .await?,
            )
            .await
        };
        let bytes = get(&good).await.expect("good");
        assert!(bytes == disk(), "{name}");
        let format = if name == "disk.qcow2" { "qcow2" } else { "raw" };
        assert_qemu_agrees(folder.path(), &bytes, name.trim_end_matches(".gz"), format);
        let said = get(&wrong).await.expect_err("another file").chain();
        assert!(said.contains("checksum mismatch"), "{name}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_this_host_can_have_a_checksum_too() {
    let folder = folder();
    sh(folder.path(), "sha512sum disk.raw > SHA512SUMS; gzip -1c disk.raw > packed");
    let open = async |name: &str, checksum: String| {
        let checksum = Some(WantedChecksum::parse(&checksum).expect("a checksum"));
        let path = folder.path().join(name);
        let format = ImageFormat::Auto;
        content(
            open_wanted(ImageRequest {
                path,
                format,
                allowed: NOTHING,
                checksum,
                public_only: false,
            })
            .await?,
        )
        .await
    };
    let list = folder.path().join("SHA512SUMS").display().to_string();
    assert!(open("disk.raw", list.clone()).await.expect("good") == disk());
    let said = open("packed", list).await.expect_err("not in the list").chain();
    assert!(said.contains("no SHA-256 or SHA-512 checksum of packed"), "{said}");
    for name in ["disk.raw", "packed"] {
        let said = open(name, "0".repeat(64)).await.expect_err("another file").chain();
        assert!(said.contains("checksum mismatch"), "{name}: {said}");
    }
}

/// The disk in the files of `samples`.
fn sample_disk() -> Vec<u8> {
    let mut bytes = vec![0; DISK_BYTES];
    for i in 0..12u8 {
        let at = (usize::from(i) << 20) + usize::from(i) * 8192;
        bytes[at..at + 4096].fill(i + 1);
    }
    bytes[510..512].copy_from_slice(&[0x55, 0xaa]);
    bytes[DISK_BYTES - 512..].fill(0xee);
    bytes
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn images_of_other_tools_than_qemu_are_read() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/import/samples");
    let mut count = 0;
    for entry in std::fs::read_dir(&samples).expect("the folder") {
        let packed = entry.expect("a file").path();
        if packed.extension().is_none_or(|e| e != "xz") {
            continue;
        }
        let folder = folder();
        sh(folder.path(), &format!("xz -dc {} > image", packed.display()));
        let format = match packed.to_str().and_then(|name| name.rsplit('.').nth(1)) {
            Some("vhd") => "vpc",
            other => other.expect("NAME.FORMAT.xz"),
        };
        for path in [&packed, &folder.path().join("image")] {
            let image = open(path).await.unwrap_or_else(|e| panic!("{path:?}: {}", e.chain()));
            let bytes = content(image).await.expect("copied");
            assert!(bytes == sample_disk(), "{path:?}");
            assert_qemu_agrees(folder.path(), &bytes, "image", format);
        }
        count += 1;
    }
    assert_eq!(count, 7);
}

#[tokio::test]
async fn a_compressed_file_that_is_called_raw_gets_a_warning() {
    let folder = folder();
    sh(folder.path(), "gzip -1k disk.raw");
    for (name, warns) in [("disk.raw.gz", true), ("disk.raw", false)] {
        let image = open_with(&folder.path().join(name), ImageFormat::Raw, NOTHING)
            .await
            .expect("the user said so");
        let said = warnings(&image).expect("read").concat();
        assert_eq!(said.contains("unpacks nothing"), warns, "{said}");
    }
}

#[tokio::test]
async fn the_advice_for_an_ova_in_chunks_works() {
    let folder = folder();
    sh(folder.path(), "split -d -a 9 -n 3 disk.raw disk.raw. && tar cf FILE disk.raw.*");
    let said = open(&folder.path().join("FILE")).await.map(drop).expect_err("refused").chain();
    let join = &said[said.find("tar -x").expect("advice")..said.find(" | ogee").expect("advice")];
    sh(folder.path(), &format!("{join} | cmp - disk.raw"));
}

#[tokio::test]
async fn a_compressed_tar_with_a_wrong_crc_is_refused() {
    let folder = folder();
    sh(folder.path(), "tar czf image disk.raw");
    let path = folder.path().join("image");
    let mut bytes = std::fs::read(&path).expect("read");
    let crc = bytes.len() - 8;
    bytes[crc] ^= 1;
    std::fs::write(&path, bytes).expect("written");
    let said = open(&path).await.map(|_| ()).expect_err("must be refused").chain();
    assert!(said.contains("damaged"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img"]
async fn internal_snapshots_get_a_warning() {
    // We read the first kind ourselves, and qemu-img the second.
    for options in ["", "-o compression_type=zstd"] {
        let folder = folder();
        sh(folder.path(), &format!("qemu-img convert -O qcow2 {options} disk.raw image"));
        sh(folder.path(), "qemu-img snapshot -c monday image");
        let image = open(&folder.path().join("image")).await.expect("an image");
        let said = warnings(&image).expect("read").concat();
        assert!(said.contains("internal snapshots") && said.contains("monday"), "{said}");
    }
}

/// A disk of `len` bytes with the signature of a GPT in its second sector.
async fn gpt_image(sector: u32, len: usize) -> Image {
    let mut bytes = vec![0; len];
    bytes[sector as usize..][..8].copy_from_slice(b"EFI PART");
    let file = tempfile::NamedTempFile::new_in("/var/tmp").expect("a file");
    std::fs::write(file.path(), bytes).expect("written");
    open(file.path()).await.expect("an image")
}

#[test]
fn a_disk_of_an_odd_size_gets_a_warning() {
    assert!(rounded_up(512, 4096, true).is_some_and(|said| said.contains("sgdisk -e")));
    assert!(rounded_up(512, 4096, false).is_some_and(|said| said.contains("zeros")));
    assert_eq!(rounded_up(4096, 4096, true), None);
}

#[tokio::test]
async fn a_sector_size_that_hides_the_gpt_is_refused() {
    for (made_for, other) in [(512, 4096), (4096, 512)] {
        let image = gpt_image(made_for, 1 << 20).await;
        for wanted in [None, Some(made_for)] {
            assert_eq!(sector_bytes(&image, wanted).expect("fits"), made_for);
        }
        let error = sector_bytes(&image, Some(other)).expect_err("no partitions");
        assert_eq!(error.kind(), ErrorKind::Usage);
    }
}
