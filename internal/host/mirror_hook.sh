# This continues install_hook.sh on a mirror. $array is the path of the array in /dev/disk/by-id.
# shellcheck shell=sh disable=SC2154

# cloud-init does not wait for a separate /boot.
if [ -d /run/systemd/system ] && grep -Eq '^[^#[:space:]]+[[:space:]]+/boot[[:space:]]' /etc/fstab; then
	timeout 60 systemctl start boot.mount || true
fi

for grub in /boot/grub /boot/grub2; do
	[ -d $grub ] || continue

	# grub-install refuses to write to an array, and cannot make a UEFI boot entry for one, unless its device
	# map lists the array as a disk. To the firmware, each member is that disk. An update of GRUB then reaches
	# every member through the array, and names no disk that may be replaced.
	if ! grep -qsF "$array" $grub/device.map; then
		if command -v debconf-set-selections >/dev/null; then
			echo "grub-pc grub-pc/install_devices multiselect $array" | debconf-set-selections || true
		fi
		printf '(hd0)\t%s\n' "$array" >$grub/device.map
		sync
	fi

	# GRUB's save_env writes to the disk that it was started from, and not to the array. Rewriting the file in
	# place makes the members equal again. The copy that is read may still ask for a one-time entry, which
	# this boot has used up.
	if [ -s $grub/grubenv ]; then
		dd if=$grub/grubenv of=$grub/grubenv bs=4096 conv=notrunc,fsync 2>/dev/null || true
		if grep -q '^next_entry=.' $grub/grubenv; then
			"${grub##*/}-editenv" $grub/grubenv unset next_entry || true
		fi
	fi
done

# If each disk has run without the other, each starts the array as soon as udev finds it. When udev handles both at once,
# mdadm adds the second while it starts the first, and the kernel merges two versions of the file system into an array
# that looks healthy. With a single udev worker in the initramfs, mdadm refuses the second disk.
serialized=/var/lib/muster-host.initramfs

serialize_initramfs_tools() {
	mkdir -p /etc/initramfs-tools/hooks || return
	cat >/etc/initramfs-tools/hooks/muster-mirror <<-'EOF' || return
		#!/bin/sh
		# Written by muster. It keeps mdadm from merging two mirror disks that have each run alone.
		if [ "${1:-}" = prereqs ]; then
		    echo udev
		    exit
		fi
		mkdir -p "$DESTDIR/etc/udev"
		printf '\nchildren_max=1\n' >>"$DESTDIR/etc/udev/udev.conf"
	EOF
	chmod 755 /etc/initramfs-tools/hooks/muster-mirror || return
	update-initramfs -u -k all
}

serialize_dracut() {
	mkdir -p /usr/lib/dracut/modules.d/99muster-mirror || return
	cat >/usr/lib/dracut/modules.d/99muster-mirror/module-setup.sh <<-'EOF' || return
		#!/bin/bash
		# Written by muster. It keeps mdadm from merging two mirror disks that have each run alone.
		install() {
		    mkdir -p "$initdir/etc/udev"
		    printf '\nchildren_max=1\n' >>"$initdir/etc/udev/udev.conf"
		}
	EOF
	dracut --force --regenerate-all
}

serialize_assembly() {
	if command -v mkinitramfs >/dev/null; then
		serialize_initramfs_tools
	elif command -v dracut >/dev/null; then
		serialize_dracut
	else
		false
	fi
}

# A failure must not keep the agent from starting. The next boot tries again.
if [ ! -e $serialized ]; then
	if serialize_assembly; then
		sync
		touch $serialized
	else
		echo "muster: cannot rebuild the initramfs; do not attach both disks after each has run alone" >&2
	fi
fi
