#!/bin/sh
# Finishes the Debian root $1 of the site's machines. It has the packages of a point release.
set -eu
root=$1 archive=http://deb.debian.org/debian-security suite=trixie-security

# The modules' packages are installed to save time. None of them is set up.
rm -r "$root/etc/postgresql-common/createcluster.d"
chroot "$root" systemctl disable etcd patroni postgresql chrony knot nftables ssh ceph.target ceph-crash \
	apt-daily.timer apt-daily-upgrade.timer
chroot "$root" systemctl enable systemd-networkd
echo force-unsafe-io >"$root/etc/dpkg/dpkg.cfg.d/unsafe" # five machines share one disk

# Copy the signed index of the security archive, and its updates for these packages, to /srv/mirror.
list=$root/etc/apt/sources.list
echo "deb $archive $suite main" >>"$list"
chroot "$root" apt-get update
{
	echo "$archive/dists/$suite/InRelease"
	echo "$archive/dists/$suite/main/binary-amd64/Packages.xz"
	chroot "$root" apt-get -qq --print-uris dist-upgrade | cut -d "'" -f 2 | sed 's/%2b/+/g; s/%7e/~/g'
} | while read -r url; do
	curl -fsSL --retry 3 --create-dirs -o "$root/srv/mirror/${url#"$archive"/}" "$url"
done
echo "deb [check-valid-until=no by-hash=no lang=none] http://10.99.0.1/debian-security $suite main" >"$list"
