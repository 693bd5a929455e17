#!/bin/sh
# Runs on the first and second boot of a Debian with systemd, and exits at the
# first failed check. /shared holds the packages, the tutorial's commands and the
# name of the bundle.
set -eux
export HOME=/root
bundle=$(cat /shared/bundle)

until_true() {
	for _ in $(seq 600); do
		"$@" && return
		sleep 0.1
	done
	echo "timed out after a minute: $*"
	exit 1
}
fails() {
	if "$@"; then
		echo "unexpected success: $*"
		exit 1
	fi
}
# Checks that a reconcile succeeds and changes nothing.
nothing_to_do() {
	muster-host reconcile --output json >/run/report
	fails grep -E '"outcome": "(changed|kept|unknown|failed)"' /run/report
}
declares() { # TEXT: declares a file with this content and waits for it
	echo "{\"resources\": [{\"file\": {\"path\": \"/etc/hello\", \"content\": \"$1\"}}]}" >/run/declaration
	muster machine config set "$(hostname)" /run/declaration
	until_true grep -qx "$1" /etc/hello
	until_true applied
}
applied() { muster machine config report "$(hostname)" --output json | grep -Eq '"outcome": "(changed|ok)"'; }
linked() { muster machine ls --output json | grep -q '"connected": true'; }
# Runs a command line, and shows musterd's log if it fails.
shown() {
	sh -euc "$1" || { journalctl --quiet --no-pager --unit musterd.service; exit 1; }
}
control_plane_is_up() {
	systemctl --quiet is-active musterd.service
	systemctl --quiet is-enabled musterd.service
}

first() {
	apt-get -qq -y --no-install-recommends install /shared/muster-host_*.deb /shared/muster_*.deb </dev/null

	# An interrupted bootstrap resumes where it stopped.
	for after in 0.05 0.2 0.4 0.8 3; do
		# shellcheck disable=SC2046 # a command line
		timeout --signal KILL "$after" $(sed -n 1p /shared/commands) --yes || true
	done

	# Run the tutorial's three commands. Repeating the first changes nothing.
	echo y | shown "$(sed -n 1p /shared/commands)"
	# Switching bundles would create a different control plane.
	fails muster-host reconcile --bundle /shared/none.yaml
	control_plane_is_up
	# If the agent was killed while musterd was starting, it has yet to record that start. It must not repeat it.
	invocation=$(systemctl show --property InvocationID musterd.service)
	muster-host reconcile
	[ "$(systemctl show --property InvocationID musterd.service)" = "$invocation" ]
	nothing_to_do
	shown "$(sed -n '2,$p' /shared/commands)"

	until_true linked
	shown 'muster machine ls'
	declares one
	shown 'muster machine config report $(hostname)'
	nothing_to_do
	fails muster-host reconcile --bundle "$bundle" # it is now an ordinary node

	# The initial password appears only in its file.
	password=$(sed -n 's/.*"password": "\(.*\)".*/\1/p' /var/lib/musterd/first-login)
	[ -n "$password" ]
	[ "$(stat -c %a /var/lib/musterd/first-login)" = 600 ]
	journalctl --quiet >/run/journal
	fails grep -F -- "$password" /run/journal
	if [ "$bundle" = postgresql ]; then
		[ ! -e /var/lib/musterd/muster.db ]
		runuser -u postgres -- psql -XtA -d muster -c 'SELECT tableowner FROM pg_tables' | grep -qx musterd
	fi
	echo FIRST BOOT PASSED
}

second() {
	# Everything comes back after the reboot.
	until_true linked
	shown 'muster machine ls'
	control_plane_is_up
	declares two
	nothing_to_do

	# The node cannot be removed, because it runs the control plane. The resources
	# from the bundle stay even after the agent is uninstalled.
	id=$(muster machine ls --output json | sed -n 's/.*"node_id": "\(.*\)".*/\1/p')
	uuid=$(muster machine show "$id" --output json | sed -n 's/.*"server_uuid": "\(.*\)".*/\1/p' | head -n 1)
	serial=$(muster machine show "$id" --output json | sed -n 's/.*"serial": "\(..*\)".*/\1/p' | head -n 1)
	muster machine retire "$id" --yes --serial "${serial:-$uuid}" 2>&1 | grep 'it runs the last replica'
	nothing_to_do
	apt-get -qq -y purge muster-host
	[ ! -e /var/lib/muster-host ]
	control_plane_is_up
	muster auth operator ls
	echo SECOND BOOT PASSED
}

if [ -e /var/lib/muster-host ]; then second; else first; fi
