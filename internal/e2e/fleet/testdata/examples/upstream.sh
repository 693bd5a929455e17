#!/bin/sh
# Builds stand-ins for the examples' downloads from Debian's packages, in the current directory.
# Arguments: the directory of the packages, and the Debian release.
set -eu
debs=$1 release=$2 arch=$(dpkg --print-architecture) work=$PWD/work
mkdir "$work"

# The same program as two releases of node_exporter, in upstream's layout.
dpkg-deb -x "$debs"/prometheus-node-exporter_*.deb "$work/exporter"
for version in 1.9.1 1.9.2; do
	name=node_exporter-$version.linux-amd64 dir=prometheus/node_exporter/releases/download/v$version
	mkdir -p "$work/$name" "$dir"
	cp "$work/exporter/usr/bin/prometheus-node-exporter" "$work/$name/node_exporter"
	echo "$version" | tee "$work/$name/LICENSE" >"$work/$name/NOTICE"
	tar -C "$work" -c "$name" | gzip -1 >"$dir/$name.tar.gz"
done

# repack gives a Debian package the name and relations of one of Docker's. It keeps the
# maintainer scripts, which start the services.
repack() { # arguments: Debian's name, Docker's name, control fields
	dpkg-deb -R "$debs/$1"_*.deb "$work/$2"
	printf "Package: $2\nVersion: 5:1\nArchitecture: $arch\nMaintainer: test <test@example.net>\nDescription: stand-in\n$3\n" >"$work/$2/DEBIAN/control"
	[ "$1" != containerd ] || dpkg-deb -x "$debs"/runc_*.deb "$work/$2"
	dpkg-deb -Znone -b "$work/$2" "pool/$2.deb"
}
mkdir -p linux/debian/pool "linux/debian/dists/$release/stable/binary-$arch"
cd linux/debian
needs='containerd.io, iptables, adduser, tini'
if [ "$release" != bookworm ]; then # there, docker.io contains the client
	repack docker-cli docker-ce-cli 'Conflicts: docker-cli'
	needs="$needs, docker-ce-cli"
fi
repack containerd containerd.io 'Conflicts: containerd, runc\nReplaces: containerd, runc\nProvides: containerd, runc'
repack docker.io docker-ce "Depends: $needs\nConflicts: docker.io"

# Two versions of a package, so that a pin makes a difference.
for version in 1.4.2-1 1.5.0-1; do
	mkdir -p "$work/tool/DEBIAN"
	printf "Package: vendor-tool\nVersion: $version\nArchitecture: all\nMaintainer: test <test@example.net>\nDescription: stand-in\n" >"$work/tool/DEBIAN/control"
	dpkg-deb -Znone -b "$work/tool" "pool/vendor-tool_$version.deb"
done

index=stable/binary-$arch/Packages
dpkg-scanpackages --multiversion pool >"dists/$release/$index"
export GNUPGHOME="$work/gnupg"
mkdir -m 700 "$GNUPGHOME"
trap 'gpgconf --kill gpg-agent' EXIT
gpg --batch --passphrase '' --quick-generate-key test@example.net ed25519 sign never
gpg --armor --export >gpg
cd "dists/$release"
gpg --clearsign >InRelease <<END
Suite: $release
Date: $(date -Ru)
Architectures: $arch
Components: stable
SHA256:
 $(sha256sum <"$index" | cut -d' ' -f1) $(wc -c <"$index") $index
END
