#!/bin/bash
# Makes a small cloud image: Debian with systemd and cloud-init, for SeaBIOS and OVMF.
#
#   cloud-image.sh KERNEL_OPTIONS
#
# images.py runs it in a chroot of the system that goes into the image. /mnt/root shows that system
# without mounts, and /mnt/kernel is the unpacked kernel package. It writes /mnt/cloud.raw.
set -euo pipefail
cd /mnt
mkdir -p /usr/lib/modules initrd.tree/{dev,root}
cp -a kernel/usr/lib/modules/* /usr/lib/modules
depmod "$(ls kernel/usr/lib/modules)"
: >/etc/machine-id
# An emulated boot is dear. So leave out udev, the other units that cloud-init does not need, and
# most of its modules. It still finds its data source by itself.
rm -r /usr/lib/systemd/system/{sysinit,sockets,multi-user}.target.wants
rm -r /etc/systemd/system/{sysinit,timers,multi-user}.target.wants
rm /usr/lib/systemd/system-generators/systemd-*
cat >/etc/cloud/cloud.cfg.d/99-small.cfg <<'END'
cloud_init_modules: [set_hostname]
cloud_config_modules: [runcmd]
cloud_final_modules: [scripts_user]
network: {config: disabled}
END

cp /usr/bin/busybox kernel/virtio_blk.ko initrd.tree
cat >initrd.tree/init <<'END'
#!/busybox sh
/busybox mount -t devtmpfs dev /dev
/busybox insmod /virtio_blk.ko
/busybox mount -t ext4 /dev/vda2 /root
exec /busybox switch_root /root /sbin/init
END
chmod +x initrd.tree/init
(cd initrd.tree && find . | busybox cpio -o -H newc) >initrd

truncate -s 640M cloud.raw
printf '%s\n' 'start=2048, size=31MiB, type=ef, bootable' 'type=83' | sfdisk -q cloud.raw
mkfs.vfat -F 16 -s 4 --offset 2048 cloud.raw $((31 * 1024))
mkfs.ext4 -q -F -L root -d root -E offset=$((32 << 20)) cloud.raw 608M
printf '%s\n' 'search.file /vmlinuz root' "linux /vmlinuz root=/dev/vda2 rw $1" 'initrd /initrd' \
    boot >grub.cfg
modules=(part_msdos fat linux search_fs_file boot)
grub-mkimage -O i386-pc -o core -p / -c grub.cfg biosdisk "${modules[@]}"
grub-mkimage -O x86_64-efi -o BOOTX64.EFI -p / -c grub.cfg "${modules[@]}"
dd if=/usr/lib/grub/i386-pc/boot.img of=cloud.raw bs=440 count=1 conv=notrunc
dd if=core of=cloud.raw bs=512 seek=1 conv=notrunc
mmd -i cloud.raw@@1M ::EFI ::EFI/BOOT
mcopy -i cloud.raw@@1M BOOTX64.EFI ::EFI/BOOT
mcopy -i cloud.raw@@1M kernel/boot/vmlinuz* ::vmlinuz
mcopy -i cloud.raw@@1M initrd ::
