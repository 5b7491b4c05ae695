#!/bin/bash
# Makes the disks that the guests of `make test-all ONLY=compat` boot from, from Debian's packages.
#
#   guest-image.sh OUT ARCHITECTURE...
#
# It runs as root in a chroot of Debian 12 that has the packages listed in chroots.py. For each of
# amd64, arm64, ppc64el and s390x it leaves ARCHITECTURE.raw, .vmlinuz and .initrd in OUT.
#
# The disk has one layout for all: GRUB for the machine's firmware, a FAT partition with the
# kernel, and 16 MiB for the guest's data, which begin at the byte in the file data-offset.
set -euo pipefail
export LC_ALL=C
out=$1
shift
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
boot_mib=160
modules=(virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_mmio
    virtio_blk)

# The names of kernel, console and GRUB of architecture $1.
describe() {
    grub_package='' extra=''
    case $1 in
        amd64) kernel=cloud-amd64 console=ttyS0 grub_package=grub-efi-amd64-bin
            extra='tsc=reliable no_timer_check edd=off' ;;
        arm64) kernel=cloud-arm64 console=ttyAMA0 grub_package=grub-efi-arm64-bin ;;
        ppc64el) kernel=powerpc64le console=hvc0 grub_package=grub-ieee1275-bin ;;
        s390x) kernel=s390x console=ttysclp0 ;;
        *) echo "guest-image.sh: no guest for $1" >&2; exit 2 ;;
    esac
}

fetch() { # unpacks package $1 into the folder $2
    (cd "$work" && rm -f ./*.deb && apt-get -q -o APT::Sandbox::User= download "$1" >&2)
    mkdir -p "$2"
    dpkg-deb --fsys-tarfile "$work"/*.deb | tar -x -C "$2" "${@:3}"
}

make_initrd() { # from the packages in $root
    local tree=$work/initrd module file release
    release=$(ls "$root/kernel/usr/lib/modules" 2>/dev/null || ls "$root/kernel/lib/modules")
    rm -rf "$tree" && mkdir -p "$tree"/{bin,dev,proc,lib/modules}
    cp "$(find "$root/busybox" -path '*bin/busybox' -type f | head -n 1)" "$tree/bin/busybox"
    for applet in sh mount insmod usleep dd tr yes head sha256sum sleep; do
        ln -s busybox "$tree/bin/$applet"
    done
    : >"$tree/lib/modules/order"
    for module in "${modules[@]}"; do
        file=$(find "$root/kernel" -path "*$release/*" -name "$module.ko*" | head -n 1)
        case $file in
            '') continue ;; # built into the kernel
            *.xz) xz -dc "$file" >"$tree/lib/modules/$module.ko" ;;
            *) cp "$file" "$tree/lib/modules/$module.ko" ;;
        esac
        echo "$module" >>"$tree/lib/modules/order"
    done
    install -m 755 "$here/guest-init" "$tree/init"
    (cd "$tree" && find . | sort | cpio -o -H newc -R 0:0 --quiet) | gzip -n -1 >"$1"
}

grub_for() { # installs GRUB for the firmware of architecture $1 on the disk $2
    local disk=$2 fat=$2@@1M grub=$root/grub/usr/lib/grub
    local common=(part_msdos fat linux serial terminal search search_fs_file boot normal)
    case $1 in
        amd64)
            grub-mkimage -O i386-pc -o "$work/core" -p / -c "$work/grub.cfg" biosdisk "${common[@]}"
            dd if=/usr/lib/grub/i386-pc/boot.img of="$disk" bs=440 count=1 conv=notrunc status=none
            dd if="$work/core" of="$disk" bs=512 seek=1 conv=notrunc status=none
            grub-mkimage -d "$grub/x86_64-efi" -O x86_64-efi -o "$work/efi" -p / \
                -c "$work/grub.cfg" "${common[@]}"
            mmd -i "$fat" ::EFI ::EFI/BOOT && mcopy -i "$fat" "$work/efi" ::EFI/BOOT/BOOTX64.EFI
            ;;
        arm64)
            grub-mkimage -d "$grub/arm64-efi" -O arm64-efi -o "$work/efi" -p / \
                -c "$work/grub.cfg" part_msdos fat linux search search_fs_file boot normal
            mmd -i "$fat" ::EFI ::EFI/BOOT && mcopy -i "$fat" "$work/efi" ::EFI/BOOT/BOOTAA64.EFI
            ;;
        ppc64el) # the firmware loads the third partition, of type PReP, as a program
            grub-mkimage -d "$grub/powerpc-ieee1275" -O powerpc-ieee1275 -o "$work/core" -p / \
                -c "$work/grub.cfg" part_msdos fat linux search search_fs_file boot normal ofnet
            dd if="$work/core" of="$disk" bs=1M seek=$((boot_mib + 17)) conv=notrunc status=none
            ;;
    esac
}

make_disk() { # $1 is the architecture
    local disk=$work/disk start=$(((boot_mib + 1) * 2048)) active_fat=',bootable' active_prep=''
    [ "$1" != ppc64el ] || active_fat='' active_prep=',bootable'
    rm -f "$disk" && truncate -s $((boot_mib + 26))M "$disk"
    printf '%s\n' 'label: dos' "start=2048, size=${boot_mib}MiB, type=ef$active_fat" \
        "start=$start, size=16MiB, type=83" \
        "start=$((start + 16 * 2048)), size=8MiB, type=41$active_prep" | sfdisk -q "$disk"
    mkfs.vfat -F 32 -s 1 --offset 2048 "$disk" $((boot_mib * 1024)) >/dev/null 2>&1
    printf '%s\n' 'search --file --set=root /vmlinuz' \
        "linux /vmlinuz console=$console quiet panic=-1 $extra" 'initrd /initrd' boot \
        >"$work/grub.cfg"
    [ "$1" != amd64 ] || sed -i '1i serial --unit=0 --speed=115200\nterminal_output serial' \
        "$work/grub.cfg"
    mcopy -i "$disk@@1M" "$out/$1.vmlinuz" ::vmlinuz
    mcopy -i "$disk@@1M" "$out/$1.initrd" ::initrd
    grub_for "$1" "$disk"
    printf ogee-compat-marker | dd of="$disk" bs=512 seek="$start" conv=notrunc status=none
    cp --sparse=always "$disk" "$out/$1.raw"
    echo $((start * 512)) >"$out/data-offset"
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
apt-get -q -o APT::Sandbox::User= update >&2
for architecture in "$@"; do
    describe "$architecture"
    root=$work/$architecture
    name=$(apt-cache depends "linux-image-$kernel:$architecture" |
        sed -n 's/.*Depends: \(linux-image-[^ :]*\).*/\1/p' | head -n 1)
    fetch "$name:$architecture" "$root/kernel" --wildcards './boot/vmlinu*' '*/virtio*.ko*'
    fetch "busybox-static:$architecture" "$root/busybox"
    [ -z "$grub_package" ] || fetch "$grub_package:$architecture" "$root/grub"
    echo "$name" >"$out/$architecture.kernel"
    cp "$root"/kernel/boot/vmlinu* "$out/$architecture.vmlinuz"
    make_initrd "$out/$architecture.initrd"
    make_disk "$architecture"
    rm -rf "$root"
done
