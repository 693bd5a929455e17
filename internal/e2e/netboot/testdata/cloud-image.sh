#!/bin/sh
# Builds a Debian cloud image that is laid out like the vendors' images: GPT, GRUB for BIOS, signed
# shim and GRUB for UEFI, and the root as partition 1 at the end of the disk. It contains nothing of muster.
#
#   cloud-image.sh DIRECTORY    writes DIRECTORY/disk.raw
set -eu
cd "$1"
uuid=7d1c5e52-3b0a-4c58-9f0e-6a2b8c4d1e07

if [ ! -d root ]; then
	rm -rf root.part
	# shellcheck disable=SC2016 # mmdebstrap expands $1
	mmdebstrap --quiet --variant=minbase \
		--dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
		--include=systemd-sysv,udev,dbus,iproute2,cloud-init,cloud-guest-utils,netplan.io,e2fsprogs,fdisk,openssh-server,sudo,zstd \
		--include=linux-image-cloud-amd64,grub-pc-bin,grub-efi-amd64-signed,shim-signed,efibootmgr \
		--customize-hook='chroot "$1" systemctl --quiet enable systemd-networkd' \
		bookworm root.part
	mv root.part root
fi

rm -f root/etc/ssh/ssh_host_* root/etc/hostname
: >root/etc/machine-id
# These would only cost time under emulation.
for unit in ldconfig systemd-sysusers systemd-journal-catalog-update e2scrub_reap getty@ serial-getty@ getty-static; do
	ln -sf /dev/null root/etc/systemd/system/$unit.service
done
mkdir -p root/boot/grub root/boot/efi
cat >root/etc/fstab <<END
UUID=$uuid / ext4 defaults 0 1
LABEL=UEFI /boot/efi vfat x-systemd.device-timeout=30min 0 0
END
# The arguments after quiet save time under emulation.
cat >root/boot/grub/grub.cfg <<END
linux /vmlinuz root=UUID=$uuid ro console=ttyS0,115200 quiet mitigations=off init_on_alloc=0 cryptomgr.notests norandmaps apparmor=0 audit=0
initrd /initrd.img
boot
END
cat >root/tmp/early.cfg <<END
search --fs-uuid --set=root $uuid
set prefix=(\$root)/boot/grub
END
chroot root grub-mkimage -O i386-pc -c /tmp/early.cfg -p /boot/grub biosdisk part_gpt ext2 search search_fs_uuid normal linux boot >core.img
{ cat root/tmp/early.cfg && echo "configfile \$prefix/grub.cfg"; } >esp.cfg

rm -f disk.part
truncate -s 800M disk.part
sfdisk --quiet disk.part <<END
label: gpt
disk.part14: start=2048, size=6144, type=21686148-6449-6E6F-744E-656564454649
disk.part15: start=8192, size=32768, type=uefi
disk.part1: start=40960, size=1595392, type=linux
END

# What grub-install does for BIOS: the boot sector names the first sector of the core image, 2048,
# and that sector names the next.
put() { dd of=disk.part bs=1 seek="$1" conv=notrunc status=none; }
head -c 440 root/usr/lib/grub/i386-pc/boot.img | put 0
printf '\000\010\000\000' | put 92
dd if=core.img of=disk.part bs=512 seek=2048 conv=notrunc status=none
printf '\001\010\000\000' | put $((2048 * 512 + 500))

mkfs.vfat -F 16 -s 4 -n UEFI --offset 8192 disk.part 16384 >/dev/null
mmd -i disk.part@@4M ::EFI ::EFI/BOOT ::EFI/debian
# As on Ubuntu and Rocky, the default loader runs shim's fallback, which puts the disk first in the boot order.
esp() { mcopy -i disk.part@@4M "$1" "::EFI/$2"; }
esp root/usr/lib/shim/shimx64.efi.signed BOOT/BOOTX64.EFI
esp root/usr/lib/shim/fbx64.efi.signed BOOT/fbx64.efi
esp root/usr/lib/shim/BOOTX64.CSV debian/BOOTX64.CSV
esp root/usr/lib/shim/shimx64.efi.signed debian/shimx64.efi
esp root/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed debian/grubx64.efi
esp esp.cfg debian/grub.cfg
mkfs.ext4 -q -F -b 4096 -U $uuid -E offset=$((40960 * 512)),nodiscard -d root disk.part $((1595392 / 8))
mv disk.part disk.raw
