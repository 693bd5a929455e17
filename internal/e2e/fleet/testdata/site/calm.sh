#!/bin/sh
# Succeeds if every placement is healthy, and nothing but updates and past reboots needs attention. Otherwise it prints what does.
set -eu
status=$(muster status -o json)
placements=$(muster module placements --no-headers)
printf '%s' "$status" | jq -e '.attention | map(select(.kind != "security_updates" and .kind != "unrequested_reboot") | .subject + ": " + .message) | debug == []'
! printf '%s\n' "$placements" | grep -vw healthy
