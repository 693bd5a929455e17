# shellcheck shell=sh
# Functions that the Ceph modules share. Each placement has its own copy, beside its
# script, settings and secrets, so that two versions can run on one node.

here=${0%/*}

# setting prints a value from the settings file, which is never evaluated.
setting() {
	while IFS= read -r line; do
		case $line in "$1="*) printf '%s\n' "${line#*=}" ;; esac
	done <"$here/settings"
}

# yes and no end a command. muster shows their line to the operator.
yes() {
	echo "$*"
	exit 0
}
no() {
	echo "$*"
	exit 1
}

# digest prints the hash of a label and the secret. Only a monitor has the cluster's secret.
# Other placements have their node's, which muster derives from that.
digest() {
	[ -s "$here/secret" ] || return 1
	{ echo "$1" && cat "$here/secret"; } | sha256sum
}

# key_for prints the cephx key of a user: a fixed header and 128 bits of a hash. users.py
# gives Ceph the same.
key_for() {
	printf AQAAAAAAAAAAABAA
	digest "$1" | cut -c 1-32 | tr a-f A-F | basenc --base16 --decode | base64
}

# wait_for_new_secret returns once "digest secret" differs from $1. A new secret arrives at
# once, without a rollout, because the monitors accept only one key for a user.
wait_for_new_secret() { while [ "$(digest secret)" = "$1" ]; do sleep 3; done; }

# restart_on_new_secret ends the daemon that replaces this shell, which systemd starts again.
restart_on_new_secret() { ( (wait_for_new_secret "$1" && kill $$) &); }

# ceph_as runs a Ceph command as the user $1, with $key_override if that is set. The key is passed
# in the environment, because every account can read a command line.
ceph_as() (
	user=$1
	shift
	CEPH_ARGS="--key=${key_override:-$(key_for "$user")}"
	export CEPH_ARGS
	exec timeout "${time_limit:-25}" ceph --conf=/dev/null --keyring=/dev/null --mon-host="$(setting monitors)" --name="$user" --format=json "$@"
)

# read_as sends read-only commands as the user $1, and prints a JSON array of their answers. A command's
# IDs follow a colon. It is for checks that repeat, because the ceph program costs five times as much.
read_as() {
	CEPH_KEY=$(key_for "$1") timeout "${time_limit:-25}" python3 -c '
import json, os, sys, rados
monitors, user, *commands = sys.argv[1:]
answers = []
try:
    with rados.Rados(name=user, conf={"mon_host": monitors, "key": os.environ["CEPH_KEY"], "keyring": "/dev/null"}) as cluster:
        for prefix, _, ids in (c.partition(":") for c in commands):
            status, out, message = cluster.mon_command(json.dumps({"prefix": prefix, "ids": ids.split(), "format": "json"}), b"")
            if status != 0:
                sys.exit(f"{prefix}: {message}")
            answers.append(json.loads(out.strip() or "null"))
except rados.Error as e:
    sys.exit(e)
print(json.dumps(answers))' "$(setting monitors)" "$@"
}

# revoke makes the monitors lock out an expunged node or placement for good, and succeeds once
# they have. It is for forget commands, and needs their script's function cluster.
revoke() {
	[ "$MUSTER_GONE_REASON" = lost ] || return 0
	! cluster config-key exists "muster/revoked/$1" 2>/dev/null || return 0
	cluster config-key set "muster/lost/$1" "${MUSTER_GONE_ADDRESS:-none}" || no "the Ceph monitors have no quorum, or cannot be reached"
	no "waiting for the monitors to delete its keys and block its sessions"
}

# as_daemon runs a program as the account ceph. Use it for every path in a directory of that account,
# where a compromised daemon could leave a link for root to follow.
as_daemon() { setpriv --reuid=ceph --regid=ceph --clear-groups "$@"; }

# keep_for_root gives a directory to root for good. Without an override, every upgrade of Debian's packages
# gives /var/lib/ceph and each directory in it to the account ceph. The lock is for the other placements.
keep_for_root() {
	dpkg-statoverride --list "$1" >/dev/null ||
		flock /etc/ceph dpkg-statoverride --force-statoverride-add --update --add root ceph 750 "$1"
}

refuse_link() { [ ! -L "$1" ] || no "$1 is a symbolic link, which root must not follow here; remove it, or use a bind mount"; }

# make_state_directory creates the directory $1 in /var/lib/ceph, such that root can safely write in it.
make_state_directory() {
	keep_for_root /var/lib/ceph
	refuse_link "$1"
	mkdir -p "$1"
	keep_for_root "$1"
	for entry in "$1"/*; do refuse_link "$entry"; done
}

# keyring prints a keyring. Its arguments are a user and a key.
keyring() { printf '[%s]\n\tkey = %s\n' "$1" "$2"; }

# store_secret replaces the file $1 with its input. Further arguments, such as as_daemon, prefix the writer's command.
# shellcheck disable=SC2016 # The inner shell expands its own argument.
store_secret() (
	path=$1
	shift
	"$@" sh -c 'umask 077 && cat >"$1.new" && sync "$1.new" && mv "$1.new" "$1"' sh "$path"
)

# ask_daemon prints the local daemon's answer to an admin socket command. Health probes
# use it, because the ceph program takes far longer to start.
ask_daemon() {
	printf '{"prefix": "%s"}\0' "$2" | as_daemon socat -t 8 - "UNIX-CONNECT:$1,shut-none" 2>/dev/null | tail -c +5 | grep .
}

# daemon_name prints the Ceph name of a replica, given its placement's name and ID. The
# name alone will not do, because muster reuses it.
daemon_name() { echo "$1-$(printf %s "$2" | tail -c 8)"; }

# wait_for repeats a function until it succeeds, and keeps its last line for the health
# check in the file $1. The function runs in a subshell of its own, where "set -e" applies.
wait_for() {
	set +e
	pause=1
	while :; do
		output=$(
			set -e
			"$2" 2>&1
		)
		# shellcheck disable=SC2181 # Testing the assignment itself would disable "set -e".
		[ $? != 0 ] || break
		[ "$(echo "$output" | tail -n 1)" = "$(cat "$1" 2>/dev/null)" ] || echo "$output"
		echo "$output" | tail -n 1 >"$1"
		sleep $pause
		[ $pause -ge 15 ] || pause=$((pause + 1))
	done
	set -e
	rm -f "$1"
	[ -z "$output" ] || echo "$output"
}

# not_running ends a health check with the reason that wait_for has kept in the file $1.
not_running() { no "$(cat "$1" 2>/dev/null || echo "the daemon does not answer; see muster module logs")"; }
