#!/bin/sh
# Succeeds if every placement is healthy, and nothing but updates needs attention. Otherwise it prints what does.
set -eu
status=$(muster status -o json)
placements=$(muster module placements -o json)
printf '%s' "$status" | jq -e '.attention | map(select(.kind | test("security_updates") | not)) | debug == []'
printf '%s' "$placements" | jq -e 'map(select(.health != "healthy") | {name, health}) | debug == []'
