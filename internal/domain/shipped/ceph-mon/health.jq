# Turns the output of "ceph health" into muster's warnings. Muted checks are left out.

def remedy:
  if test("FULL") then "add a disk or delete data; see ceph df"
  elif IN("PG_DAMAGED", "OSD_SCRUB_ERRORS") then "check the disks, then run ceph pg repair"
  elif IN("OSD_DOWN", "OSD_HOST_DOWN", "OSD_RACK_DOWN", "MON_DOWN") then "bring it back, or expunge its disk or node"
  elif . == "MGR_DOWN" then "see muster module placements --module ceph-mgr"
  elif . == "MON_CLOCK_SKEW" then "synchronize the clocks with the chrony module"
  elif startswith("MON_DISK_") then "free space in /var/lib/ceph on that monitor's node"
  elif . == "RECENT_CRASH" then "read ceph crash ls, then run ceph crash archive-all"
  else "run ceph health detail on a node with a monitor" end;

.checks | to_entries[] | select(.value.muted | not)
| (if .value.severity == "HEALTH_ERR" or .key == "PG_AVAILABILITY" then "error" else "warning" end) as $level
| "\($level) \(.key) \(.value.summary.message | gsub("\\s+"; " ")); \(.key | remedy)"
