#!/bin/sh
# Runs in a Debian with systemd, its own control plane and no network. /shared/VERSION has the
# packages of these versions: 0.0.1 and 0.0.2 work, 0.0.3 crashes and 0.0.4 hangs.
# /shared/agent.yaml is the module of the how-to.
# It exits at the first failed check, and prints ALL PASSED at the end.
set -eux
export PATH="$PATH:/shared/bin" HOME=/root
program=/usr/bin/muster-host
arch=$(dpkg --print-architecture)

until_true() {
	set +x
	for _ in $(seq 450); do
		"$@" && set -x && return
		sleep 0.2
	done
	journalctl --quiet --unit muster-host.service --unit muster-host-rollback.service | tail -40
	muster rollout status agent || true
	echo "timed out: $*"
	exit 1
}
agent_pid() { systemctl show --property MainPID --value muster-host.service; }
runs() { "/proc/$(agent_pid)/exe" version 2>/dev/null | grep -q "^muster-host $1 "; }
proven() { cmp -s $program /var/lib/muster-host/proven; }
report_has() { muster machine config report "$node" 2>&1 | grep "$1"; }
# Without a minimum healthy time, only the new agent's report can complete the rollout.
roll_out() {
	sed "s/1\.2\.0/$1/; s/30s/0s/; s/batch:/deadline: ${2:-10m}, &/" /shared/agent.yaml >/run/agent.yaml
	muster module add /run/agent.yaml --wait --timeout 3m >/run/out 2>&1
}
upgrades() { roll_out "$1" && runs "$1" && until_true proven || { cat /run/out && false; }; }
halts() { ! roll_out "$1" "${3:-}" && cat /run/out && grep -q "halted: .*$2" /run/out; }
refuses() {
	before="$(agent_pid) $(sha256sum $program /var/lib/dpkg/status)"
	halts "$1" "$2"
	[ "$before" = "$(agent_pid) $(sha256sum $program /var/lib/dpkg/status)" ]
	[ ! -e /var/lib/muster-host/update.download ]
}
# upload FILE NAME adds a copy of a file under another name.
upload() { cp "$1" "/run/$2" && muster image agent add "/run/$2"; }
blob_of() { find /root /var/lib -name "*$(sha256sum "$1" | cut -c 1-64)"; }

rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*
dpkg --install /shared/0.0.1/*.deb
systemd-run --quiet --unit musterd /shared/bin/musterd
until_true muster machine ls
muster auth token issue | muster-host enroll --token -
node=$(muster machine ls -o json | grep -o '"node_id": "[^"]*"' | cut -d '"' -f 4)
until_true proven
muster image agent add /shared/0.0.*
muster image agent ls

# Bad packages change nothing.
upload /shared/0.0.2/*.deb muster-host_0.0.7_riscv64.deb
refuses 0.0.7 "has no package muster-host 0.0.7 ($arch deb), only riscv64 deb"
upload /shared/0.0.2/*.deb "muster-host_0.0.8_$arch.deb"
refuses 0.0.8 "the file holds .muster-host 0.0.2 "
blob=$(blob_of /shared/0.0.2/*.deb)
printf tampered | dd of="$blob" bs=1 seek=4096 conv=notrunc
refuses 0.0.2 'does not match its signed digest'
rm "$blob"
muster image agent add /shared/0.0.2
muster machine config report "$node" --now
muster rollout resume agent --wait --timeout 3m
runs 0.0.2
until_true proven
[ "$(dpkg-query -W -f '${Version}' muster-host)" = 0.0.2 ]

# A version that crashes is rolled back.
halts 0.0.3 'version 0.0.3 was rolled back'
runs 0.0.2
upgrades 0.0.1

# One that hangs never completes the rollout. The timer's check is run early.
halts 0.0.4 'the new version of the agent has not connected yet' 20s
/var/lib/muster-host/proven rollback --within 1s
until_true report_has 'version 0.0.4 was rolled back'
runs 0.0.1
upgrades 0.0.2

# The same module upgrades an agent from the tarball.
dpkg --remove muster-host
program=/usr/local/bin/muster-host
tar -xz -C /usr/local/bin </shared/0.0.2/muster-host-0.0.2-linux-$arch.tar.gz
$program install-service
until_true runs 0.0.2
upgrades 0.0.1
refuses 0.0.9 "has no package muster-host 0.0.9 ($arch tarball)"
upload /shared/0.0.3/*.tar.gz "muster-host-0.0.5-linux-$arch.tar.gz"
halts 0.0.5 'version 0.0.5 was rolled back'
runs 0.0.1
upgrades 0.0.2
[ ! -e /usr/bin/muster-host ]
echo ALL PASSED
