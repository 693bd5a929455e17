#!/bin/sh
# Runs in a Debian with systemd and its own control plane. /shared has these
# package versions: 0.0.1, 0.0.2 and 0.0.5 work, 0.0.3 crashes, 0.0.4 hangs and 0.0.6 exits.
# It exits at the first failed check, and prints ALL PASSED at the end.
set -eux
export PATH="$PATH:/shared/bin" HOME=/root

until_true() {
	set +x
	for _ in $(seq 900); do
		"$@" && set -x && return
		sleep 0.1
	done
	set -x
	journalctl --quiet --unit muster-host.service --unit muster-host-rollback.service | tail -40
	muster machine config report "$node" || true
	echo "timed out after 90 seconds: $*"
	exit 1
}
proven() { cmp -s /usr/bin/muster-host /var/lib/muster-host/proven && [ ! -e /var/lib/muster-host/candidate.json ]; }
declare_version() {
	printf '{"resources": [{"adopt": true, "package": {"name": "muster-host", "version": "%s"}}, {"file": {"path": "/etc/hello", "content": "%s"}}]}' "$1" "$1" |
		muster machine config set "$node" -
}
# "node report" exits with 1 if the apply failed, which some checks expect.
report_has() { { muster machine config report "$node" -o json >/run/report || [ $? = 1 ]; } && grep -q "$1" /run/report; }
reports() { report_has "\"version\": \"$1\"" && report_has "\"outcome\": \"$2\""; }
runs() { [ "$(muster-host version | head -n 1 | cut -d ' ' -f 2)" = "$1" ] && [ "$(readlink "/proc/$(systemctl show --property MainPID --value muster-host.service)/exe")" = /usr/bin/muster-host ]; }
rolled_back() { runs "$1" && [ ! -e /var/lib/muster-host/candidate.json ] && reports "$1" failed && report_has "$2"; }

echo 'deb [trusted=yes] file:/shared ./' >/etc/apt/sources.list
rm -f /etc/apt/sources.list.d/*
apt-get -qq update
mkdir -p /run/systemd/system/muster-host.service.d /run/systemd/system/muster-host-rollback.service.d /run/systemd/system/muster-host-rollback.timer.d
printf '[Service]\nExecStart=\nExecStart=-/var/lib/muster-host/proven rollback --within 10s\n' >/run/systemd/system/muster-host-rollback.service.d/soon.conf
printf '[Timer]\nOnActiveSec=\nOnUnitActiveSec=\nOnActiveSec=2s\nOnUnitActiveSec=2s\nAccuracySec=1s\n' >/run/systemd/system/muster-host-rollback.timer.d/soon.conf
apt-get -qq -y install muster-host=0.0.1 </dev/null
systemd-run --quiet --unit musterd /shared/bin/musterd
until_true muster machine ls
muster auth token issue | muster-host enroll --token -
node=$(muster machine ls -o json | grep -o '"node_id": "[^"]*"' | cut -d '"' -f 4)
until_true proven

events() { muster audit ls --kind node.agent_rolled_back --limit 1000 | grep -c agent_rolled_back || true; }
shows() { muster machine show "$node" | grep -q "$1"; }
needs_attention() { muster status -o json | grep -q '"kind": "agent_rolled_back"'; }
not() { ! "$@"; }

# A bad version that no declaration names is reported too, until another is installed.
apt-get -qq -y install muster-host=0.0.6 </dev/null
systemctl restart muster-host.service
until_true shows 'muster-host 0.0.6 was rolled back'
runs 0.0.1
muster-host version | grep 'muster-host 0.0.6 was rolled back .* failed 3 times'
muster machine config report "$node" | grep 'muster-host 0.0.6 was rolled back'
until_true needs_attention
systemctl restart muster-host.service
muster machine config report "$node" --now
[ "$(events)" = 1 ]
apt-get -qq -y install --allow-downgrades muster-host=0.0.1 </dev/null
systemctl restart muster-host.service
until_true not shows 'rolled back'
until_true not needs_attention
muster-host version | not grep 'rolled back'

# A good version: the agent installs it, exits, and restarts as the new version.
declare_version 0.0.1
until_true reports 0.0.1 changed
declare_version 0.0.2
until_true runs 0.0.2
until_true reports 0.0.2 ok
until_true proven
[ "$(cat /etc/hello)" = 0.0.2 ]

# A version that crashes and one that hangs: the previous version returns, reports
# the rollback, applies the other resources, and does not reinstall the bad one.
for bad in 0.0.3 0.0.4; do
	declare_version $bad
	until_true rolled_back 0.0.2 "version $bad was rolled back"
	[ "$(dpkg-query -W -f '${Version}' muster-host)" = $bad ]
	until_true [ "$(cat /etc/hello)" = $bad ]
	pid=$(systemctl show --property MainPID --value muster-host.service)
	muster machine config report "$node" --now >/run/report || [ $? = 1 ]
	grep "version $bad was rolled back" /run/report
	runs 0.0.2
	[ "$(systemctl show --property MainPID --value muster-host.service)" = "$pid" ]
done
journalctl --quiet | grep 'was rolled back: it did not connect within 10s'

# A manual reinstall of the bad version is rolled back before it starts.
apt-get -qq -y install --reinstall muster-host=0.0.4 </dev/null
systemctl kill --signal=TERM muster-host.service
until_true runs 0.0.2

# With the control plane down, a new version is not rolled back. The last declared
# version, which was rolled back, is not reinstalled.
systemctl stop musterd
apt-get -qq -y install muster-host=0.0.5 </dev/null
systemctl kill --signal=TERM muster-host.service
until_true runs 0.0.5
sleep 20
runs 0.0.5
[ -e /var/lib/muster-host/candidate.json ]
rm /run/systemd/system/muster-host-rollback.service.d/soon.conf # 10 seconds is less than the agent's backoff
systemctl daemon-reload
systemctl reset-failed musterd || true
systemd-run --quiet --unit musterd /shared/bin/musterd
until_true proven
declare_version 0.0.5
until_true reports 0.0.5 ok
not shows 'rolled back'

# With both versions broken, the starts slow down but never end.
waited() { journalctl --quiet --unit muster-host.service --since "@$since" | grep -q "waiting $1 seconds"; }
since=$(date +%s)
cp /usr/bin/muster-host /run/working
systemctl stop muster-host.service
cp /bin/false /usr/bin/muster-host
cp /bin/false /var/lib/muster-host/proven
systemctl start muster-host.service
until_true waited 16
[ "$(systemctl show --property NRestarts --value muster-host.service)" -le 7 ]
cp /run/working /usr/bin/muster-host
until_true runs 0.0.5
until_true proven

# An operator's restart does not wait.
systemctl stop muster-host.service
echo "20 $(cut -d. -f1 /proc/uptime)" >/run/muster-host.starts
systemctl start --no-block muster-host.service
until_true waited 60
timeout 30 systemctl restart muster-host.service
until_true runs 0.0.5
echo ALL PASSED
