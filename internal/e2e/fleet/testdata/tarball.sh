#!/bin/sh
# Runs in a Debian with systemd and its own control plane. /shared has the agent's tarball,
# and the commands of the how-to in install.sh and remove.sh.
# It exits at the first failed check, and prints ALL PASSED at the end.
set -eux
export PATH="$PATH:/shared/bin" HOME=/root
program=/usr/local/bin/muster-host

until_true() {
	set +x
	for _ in $(seq 900); do
		"$@" && set -x && return
		sleep 0.1
	done
	journalctl --quiet --unit muster-host.service | tail -40
	echo "timed out after 90 seconds: $*"
	exit 1
}
agent_pid() { systemctl show --property MainPID --value muster-host.service; }
runs() { [ "$(readlink "/proc/$(agent_pid)/exe")" = $program ]; }
proven() { cmp -s $program /var/lib/muster-host/proven; }

# The tarball adds the program and its license, and leaves its directory as it was.
before=$(stat -c '%a %U %G' /usr/local/bin)
sh -eux /shared/install.sh
[ "$(ls -A /usr/local/bin | xargs)" = "muster-host muster-host.LICENSE" ]
[ "$(stat -c '%a %U %G' /usr/local/bin)" = "$before" ]
systemctl --quiet is-enabled muster-host.service
systemctl --quiet is-active muster-host-rollback.timer
until_true runs
pid=$(agent_pid)
muster-host install-service
[ "$(agent_pid)" = "$pid" ]

# The running service picks up the enrollment and applies a declaration.
systemd-run --quiet --unit musterd /shared/bin/musterd
until_true muster machine ls
muster auth token issue | muster-host enroll --token -
node=$(muster machine ls -o json | grep -o '"node_id": "[^"]*"' | cut -d '"' -f 4)
echo '{"resources": [{"file": {"path": "/etc/hello", "content": "hello"}}]}' | muster machine config set "$node" -
until_true test -e /etc/hello
until_true proven

# A replacement that does not work is rolled back.
install /bin/false $program
systemctl restart muster-host.service || true
until_true proven
until_true runs

sh -eux /shared/remove.sh
[ -z "$(find /etc/systemd /usr/local/bin -name 'muster-host*')" ]
[ "$(agent_pid)" = 0 ]
echo ALL PASSED
