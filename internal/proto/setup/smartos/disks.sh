# shellcheck shell=bash
# Functions that the survey and the setup share, so that the setup compares like with
# like. They write nothing to a disk. The including script defines fail and $work.

export PATH=/usr/sbin:/usr/bin:/sbin LC_ALL=C

# clean prints a value from a disk without padding and without the characters that are
# special in JSON or in a record. diskinfo prints a dash for an unknown value.
clean() {
	local words
	read -r -a words <<<"${1//[^A-Za-z0-9._+\/#()-]/ }"
	[[ ${words[*]-} == - ]] || printf '%s' "${words[*]-}"
}

# read_stamp prints the UUID of the machine that owns the imported pool zones. The second
# property marks a pool whose setup was interrupted before it created zones/var.
read_stamp() {
	local stamp pattern=$'^([0-9a-f-]{36})\tlocal$'
	for stamp in "$(zfs get -H -o value,source org.smartos:server_uuid zones/var 2>/dev/null)" \
		"$(zfs get -H -o value,source org.muster:server_uuid zones 2>/dev/null)"; do
		if [[ $stamp =~ $pattern ]]; then
			echo "${BASH_REMATCH[1]}"
			return
		fi
	done
}

# pool_members reads the output of zpool import or zpool status, and prints NAME|GUID|DEVICE
# for every row of every pool's configuration.
pool_members() {
	local first rest name='' guid='' in_config=''
	while read -r first rest; do
		case $first in
		pool:) name=$(clean "$rest") guid='' in_config='' ;;
		id:) guid=$(clean "$rest") ;;
		config:) in_config=yes ;;
		?*) [[ -z $in_config ]] || echo "$name|$guid|${first##*/}" ;;
		esac
	done
}

# find_pools writes the devices of imported pools to $work/imported, and those of other pools
# to $work/importable. $work/stamps gets GUID|STAMP for each importable pool named zones.
find_pools() {
	local out guid stamp
	out=$(zpool status 2>&1) || fail "cannot list the imported pools: $out"
	pool_members <<<"$out" >"$work/imported"
	# Without a pool to list, zpool import exits with 1, in older versions silently.
	out=$(zpool import 2>&1) || [[ $? == 1 && (-z $out || $out == *'no pools available'*) ]] || fail "cannot search for pools: $out"
	pool_members <<<"$out" >"$work/importable"
	: >"$work/stamps"
	while read -r guid; do
		# A pool that cannot be inspected gets no stamp, and so counts as foreign.
		stamp=''
		if zpool import -f -N -o readonly=on -R "$work/root" "$guid" >&2; then
			stamp=$(read_stamp)
			zpool export zones || fail "cannot export pool zones (guid $guid) after reading its stamp"
		fi
		echo "$guid|$stamp" >>"$work/stamps"
	done < <(grep '^zones|' "$work/importable" | cut -d'|' -f2 | sort -u)
}

# head_text prints $2 bytes at offset $1 of the start of the disk read last, without zeros.
head_text() {
	dd if="$work/head" bs=1 skip="$1" count="$2" 2>/dev/null | tr -d '\000'
}

# disk_contents prints a line KIND:NAME:GUID:STAMP for each thing found on disk $1.
disk_contents() {
	local name guid found='' on_disk="[|]$1([sp][0-9]+)?\$"
	while IFS='|' read -r name guid; do
		echo "in_use:the imported pool $name::"
		found=yes
	done < <(grep -E "$on_disk" "$work/imported" | cut -d'|' -f1,2 | sort -u)
	while IFS='|' read -r name guid; do
		echo "zpool:$name:$guid:$(grep "^$guid|" "$work/stamps" | cut -d'|' -f2)"
		found=yes
	done < <(grep -E "$on_disk" "$work/importable" | cut -d'|' -f1,2 | sort -u)
	[[ -z $found ]] || return 0

	if ! dd if="/dev/rdsk/${1}p0" of="$work/head" bs=65536 count=16 2>/dev/null; then
		echo "unreadable:cannot read /dev/rdsk/${1}p0::"
	elif [[ $(head_text 65600 8) == _BHRfS_M ]]; then
		echo "btrfs:$(clean "$(head_text 65835 256)")::"
	elif [[ $(head_text 510 2) == $'\x55\xaa' ]]; then
		echo 'partitions:::'
	elif (($(tr -d '\000' <"$work/head" | wc -c) > 0)); then
		echo 'unknown:::'
	fi
}

# list_disks writes a record for each disk to $work/disks:
# NAME|VENDOR|MODEL|SERIAL|BYTES|CONTENTS|BUS|FLAGS, with commas between the contents.
list_disks() {
	local out bus name vendor model serial size flags
	find_pools
	out=$(diskinfo -cHp) || fail "diskinfo failed"
	out=${out//|/ }
	: >"$work/disks"
	# read would merge adjacent tabs, and so shift the fields after an empty one.
	while IFS='|' read -r bus name vendor model serial size flags _; do
		[[ -n $bus$name ]] || continue
		[[ $name =~ ^c[0-9]+(t[0-9A-Fa-f]+)?d[0-9]+$ && $size =~ ^[0-9]+$ ]] || fail "cannot parse the line of diskinfo for disk $(clean "$name")"
		echo "$name|$(clean "$vendor")|$(clean "$model")|$(clean "$serial")|$size|$(disk_contents "$name" | paste -s -d, -)|$(clean "$bus")|$flags" >>"$work/disks"
	done <<<"${out//$'\t'/|}"
}
