#!/bin/bash
# Prints the disks of a SmartOS machine and their contents as a JSON array. It writes to no disk.
set -u -o pipefail

# shellcheck source-path=SCRIPTDIR
source ./disks.sh

fail() {
	echo "$*" >&2
	exit 1
}

# has_flag prints a JSON boolean.
has_flag() {
	if [[ $1 == *$2* ]]; then echo true; else echo false; fi
}

print_contents() {
	local kind name guid stamp separator=''
	while IFS=: read -r kind name guid stamp; do
		[[ -n $kind ]] || continue
		printf '%s{"kind":"%s","name":"%s","guid":"%s","stamp":"%s"}' "$separator" "$kind" "$name" "$guid" "$stamp"
		separator=,
	done <<<"${1//,/$'\n'}"
}

# The directory is also the lock: a survey must not import a pool during a setup.
work=/var/run/muster-disks
mkdir -m 700 "$work" 2>/dev/null || fail "another survey or a setup is using the disks; if this persists, restart the machine"
trap 'rm -f "$work"/{imported,importable,stamps,disks,head}; rmdir "$work/root" "$work" 2>/dev/null' EXIT

list_disks
separator=''
printf '['
while IFS='|' read -r name vendor model serial size contents bus flags; do
	# The name of a SAS disk holds the WWN of one port. With it, two paths to one disk would
	# look like two disks, so it identifies only a disk that has no serial number.
	wwn=''
	if [[ -z $serial && $name =~ t([0-9A-Fa-f]{16,32})d0$ ]]; then
		wwn=${BASH_REMATCH[1]}
	fi
	printf '%s\n{"path":"/dev/dsk/%s","vendor":"%s","model":"%s","serial":"%s","wwn":"%s","size":%s,"transport":"%s","removable":%s,"solid_state":%s,"contents":[%s]}' \
		"$separator" "$name" "$vendor" "$model" "$serial" "$wwn" "$size" "${bus/NVME/NVMe}" "$(has_flag "$flags" R)" "$(has_flag "$flags" S)" "$(print_contents "$contents")"
	separator=,
done <"$work/disks"
printf ']\n'
