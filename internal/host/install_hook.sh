#cloud-boothook
#!/bin/sh
# Installs muster's agent from the seed. cloud-init runs this early in every boot, whatever the
# user data and the image's list of modules, so an interrupted first boot is repeated.
set -eu
PATH=$PATH:/usr/sbin:/sbin
umask 022
program=/usr/local/bin/muster-host
state=/var/lib/muster-host
# Not in the state directory: a node that has left the fleet must not get its credential back.
# Nor in /var/lib/cloud: "cloud-init clean" must not bring back the first agent and credential.
installed=/var/lib/muster-host.installed
# "cloud-init clean" removes this file, and so begins another first run.
first_boot=/var/lib/cloud/instance/muster-first-boot

# No module of cloud-init has run yet. The agent needs these two marks to judge a first run that a restart ends.
if [ ! -s $first_boot ]; then
	rm -f /var/lib/cloud/data/muster-result.json
	echo "muster: the first run begins" >>/var/log/cloud-init.log || true
	cat /proc/sys/kernel/random/boot_id >$first_boot || true
	sync
fi

if [ "$(cat $installed 2>/dev/null)" != "${INSTANCE_ID:-yes}" ]; then
	device=/dev/disk/by-label/cidata
	[ -e $device ] || device=$(findfs LABEL=cidata)
	seed=$(mktemp -d)
	# On a disk with 4096-byte sectors, the seed is FAT.
	mount -t iso9660 -o ro,mode=0400 "$device" "$seed" 2>/dev/null || mount -t vfat -o ro,umask=077 "$device" "$seed"
	trap 'umount "$seed"; rmdir "$seed"' EXIT

	mkdir -p /usr/local/bin $state
	chmod 700 $state
	cat "$seed/muster-host" >$program.new
	chmod 755 $program.new
	mv $program.new $program
	for file in netboot-entry booter-url credential; do
		(umask 077 && cat "$seed/$file" >$state/$file.new)
		mv $state/$file.new $state/$file
	done
	if [ -d /run/systemd/system ]; then
		for unit in "$seed"/units/*; do
			cat "$unit" >"/etc/systemd/system/${unit##*/}"
		done
		if command -v restorecon >/dev/null; then
			restorecon -R $program $state /etc/systemd/system/muster-host* || true
		fi
		systemctl --quiet enable muster-host.service
		# The service is ordered after this stage of cloud-init, so waiting for it would deadlock.
		systemctl --no-block restart muster-host.service
	fi
	sync
	echo "${INSTANCE_ID:-yes}" >$installed
	sync
fi

if [ ! -d /run/systemd/system ]; then
	setsid sh -c "while :; do $program run --supervised; sleep 5; done" </dev/null >>/var/log/muster-host.log 2>&1 &
fi
