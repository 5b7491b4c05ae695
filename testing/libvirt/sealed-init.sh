#!/bin/busybox sh
# The init of a UEFI guest that seals a secret to its TPM, and counts its boots in three places.
#
# At each boot it prints what it has found, and then raises the counts:
#
#   SEALED secret=open-sesame disk=2 tpm=2 uefi=2.
#
# A guest with a new TPM prints no secret. Counts that differ show a part from another instant.
/bin/busybox --install -s /bin
export PATH=/bin:/usr/bin:/usr/sbin TPM2TOOLS_TCTI=device:/dev/tpmrm0
mkdir -p /proc /sys /dev /disk /tmp /var/run
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
insmod /virtio_blk.ko; insmod /efivarfs.ko
mount -t efivarfs efivarfs /sys/firmware/efi/efivars
variable=/sys/firmware/efi/efivars/Boots-6a1d7c52-93b0-4f0e-8e51-2b7a5c3d9e10
key=0x81000001 index=0x1500016

if ! mount -t ext4 /dev/vda /disk 2>/dev/null; then
	mke2fs /dev/vda >/dev/null; mount -t ext4 /dev/vda /disk
	# Without noda, the TPM would take three power cuts for an attack, and lock these objects.
	tpm2 createprimary -Q -G ecc -c /tmp/primary \
		-a 'restricted|decrypt|fixedtpm|fixedparent|sensitivedataorigin|userwithauth|noda'
	tpm2 evictcontrol -Q -c /tmp/primary $key
	printf open-sesame | tpm2 create -Q -C $key -i- -u /disk/public -r /disk/private \
		-a 'fixedtpm|fixedparent|userwithauth|noda'
	tpm2 nvdefine -Q $index -s 4 -a 'ownerread|ownerwrite|no_da'
fi
tpm2 load -Q -C $key -u /disk/public -r /disk/private -c /tmp/sealed
secret=$(tpm2 unseal -c /tmp/sealed)
disk=$(($(cat /disk/boots 2>/dev/null)))
tpm=$(($(tpm2 nvread -C o -s 4 $index 2>/dev/null)))
uefi=$(($(tail -c +5 $variable 2>/dev/null)))

echo $((disk + 1)) >/disk/boots; sync
printf %4d $((tpm + 1)) | tpm2 nvwrite -Q -C o -i- $index
/usr/bin/chattr -i $variable 2>/dev/null
printf '\007\000\000\000%d' $((uefi + 1)) >/tmp/variable; dd if=/tmp/variable of=$variable 2>/dev/null
port=$(ls /dev/vport* 2>/dev/null)
[ -z "$port" ] || qemu-ga --path "$port" --statedir /tmp &
echo "SEALED secret=$secret disk=$disk tpm=$tpm uefi=$uefi."
exec sleep 1000000
