#!/bin/sh
# Runs in a Debian with systemd, with two versions of the package in /shared.
# It exits at the first failed check, and prints ALL PASSED at the end.
set -eux

installed() { # VERSION
	apt-get -qq -y install "/shared/muster-host_$1_amd64.deb" </dev/null
}
running() { # prints the agent's PID
	systemctl show --property MainPID --value muster-host.service
}
until_true() {
	for _ in $(seq 600); do
		"$@" && return
		sleep 0.1
	done
	echo "timed out after a minute: $*"
	exit 1
}
logs_hosted() { journalctl --quiet --unit muster-host.service | grep -q 'hosted: '; }
another_runs() { # PID
	now=$(running)
	[ "$now" != 0 ] && [ "$now" != "$1" ] && systemctl --quiet is-active muster-host.service &&
		[ "$(readlink "/proc/$now/exe")" = /usr/bin/muster-host ]
}

# Installing starts the agent, which waits for a credential.
installed 0.0.1
systemctl --quiet is-enabled muster-host.service
systemctl --quiet is-active muster-host.service
until_true logs_hosted
pid=$(running)
[ -z "$(ls -A /var/lib/muster-host)" ]
[ "$(stat -c %a /var/lib/muster-host)" = 700 ]
[ "$(readlink "/proc/$pid/exe")" = /usr/bin/muster-host ]
muster-host version | grep -F 'muster-host 0.0.1 '
muster-host profile | grep 'services *systemd'
muster-host inventory

# Print the idle cost: memory, and wakeups in ten seconds.
sleep 3
grep -E '^(Pss|Pss_Anon):' "/proc/$pid/smaps_rollup"
woke() { awk '/^voluntary_ctxt/ { n += $2 } END { print n }' "/proc/$pid"/task/*/status; }
before=$(woke)
sleep 10
echo "woke $(($(woke) - before)) times"
cut -d ' ' -f 14,15 "/proc/$pid/stat"

# An upgrade leaves the running agent alone. The new version starts after it exits.
installed 0.0.2
[ "$(running)" = "$pid" ]
[ "$(readlink "/proc/$pid/exe")" = '/usr/bin/muster-host (deleted)' ]
muster-host version | grep -F 'muster-host 0.0.2 '
kill "$pid"
until_true another_runs "$pid"
pid=$(running)

# The same holds for a reinstall and a downgrade.
installed 0.0.2
apt-get -qq -y install --allow-downgrades /shared/muster-host_0.0.1_amd64.deb
[ "$(running)" = "$pid" ]

# Apply a local file.
echo '{"resources": [{"file": {"path": "/etc/hello", "content": "hello"}}]}' | muster-host apply -
[ "$(cat /etc/hello)" = hello ]
muster-host owned | grep file:/etc/hello

# The state survives removing and reinstalling the package.
apt-get -qq -y remove muster-host
[ ! -e /usr/bin/muster-host ]
[ ! -d "/proc/$pid" ]
[ -e /etc/hello ]
[ -n "$(ls -A /var/lib/muster-host)" ]
installed 0.0.1
systemctl --quiet is-active muster-host.service
muster-host owned | grep file:/etc/hello

# A disabled service stays disabled after an upgrade.
systemctl --quiet disable --now muster-host.service
installed 0.0.2
[ "$(running)" = 0 ]

# A purge leaves only the resources that were applied.
apt-get -qq -y purge muster-host
[ ! -e /var/lib/muster-host ]
[ ! -e /etc/systemd/system/multi-user.target.wants/muster-host.service ]
[ -e /etc/hello ]
echo ALL PASSED
