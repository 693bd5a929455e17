package systemd

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/coreos/go-systemd/v22/dbus"

	"muster.internal/api"
)

// maxRequirements limits how many units one search for failed requirements reads.
const maxRequirements = 100

// A requirement is a unit that another unit cannot run without, and that is not running.
type requirement struct {
	name    string
	problem string // completes a sentence that begins with the name
}

// requirements returns the units without which the unit with these D-Bus properties does not start.
// See systemd.unit(5).
func requirements(properties map[string]any) (names []string) {
	for _, relation := range []string{"Requires", "Requisite", "BindsTo"} {
		units, _ := properties[relation].([]string)
		names = append(names, units...)
	}
	slices.Sort(names)
	return names
}

// findFailedRequirements returns the units that keep the named unit from starting, at any depth. If
// none has failed, it returns the stopped ones that wait for no other, such as a missing device.
func findFailedRequirements(ctx context.Context, bus *dbus.Conn, name string) []requirement {
	var failed, stopped []requirement
	seen := map[string]bool{name: true}
	var visit func(name string, isRoot bool) (isMissing bool)
	visit = func(name string, isRoot bool) bool {
		all, err := bus.GetAllPropertiesContext(ctx, name)
		if err != nil {
			return false // the caller still reports the failure, without this detail
		}
		u := parseUnit(all)
		if u.isRunning() && !isRoot {
			return false
		}
		hasFailed := u.active == "failed" || strings.HasPrefix(u.sub, "auto-restart")
		if hasFailed && !isRoot {
			failed = append(failed, requirement{name, "has failed: " + u.requirementFailure()})
			return true
		}
		isBlocked := false
		for _, needed := range requirements(all) {
			if seen[needed] || len(seen) >= maxRequirements {
				continue
			}
			seen[needed] = true
			isBlocked = visit(needed, false) || isBlocked
		}
		if !isBlocked && !isRoot && u.serviceType != "oneshot" {
			stopped = append(stopped, requirement{name, fmt.Sprintf("is %s (%s)", u.active, u.sub)})
		}
		return true
	}
	visit(name, true)
	if len(failed) > 0 {
		return failed
	}
	return stopped
}

// requirementFailure explains why a unit of any type has failed. Only a service has a program of its own.
func (u *unit) requirementFailure() string {
	if u.serviceType != "" && strings.HasSuffix(u.id, ".service") {
		return u.failure()
	}
	return "its result is " + u.result
}

// describeRequirements returns the end of a sentence that begins with "the start failed because".
func describeRequirements(all []requirement) string {
	if len(all) == 0 {
		return "a unit that it needs did not start"
	}
	var phrases []string
	for _, r := range all {
		phrases = append(phrases, r.name+", which "+r.problem)
	}
	return "it needs " + api.ListSome(phrases)
}

// FailedRequirements returns the units that keep the named unit from running, at any depth.
// It returns none if the unit runs, has failed by itself, or cannot be read.
func FailedRequirements(ctx context.Context, name string) (names []string) {
	bus, err := dbus.NewSystemdConnectionContext(ctx)
	if err != nil {
		return nil
	}
	defer bus.Close()
	state, err := bus.GetUnitPropertyContext(ctx, name, "ActiveState")
	if err != nil {
		return nil
	}
	if (&unit{active: fmt.Sprint(state.Value.Value())}).isRunning() {
		return nil
	}
	for _, r := range findFailedRequirements(ctx, bus, name) {
		names = append(names, r.name)
	}
	return names
}

// findBlockedUnits returns the stopped units that need one of the failed units, at any depth, each with
// that failed unit.
func findBlockedUnits(ctx context.Context, bus *dbus.Conn, failed []string) map[string]string {
	blocked := map[string]string{}
	for _, cause := range failed {
		for queue := []string{cause}; len(queue) > 0 && len(blocked) < maxRequirements; queue = queue[1:] {
			all, err := bus.GetUnitPropertiesContext(ctx, queue[0])
			if err != nil {
				return blocked // the survey is complete without the causes
			}
			if queue[0] != cause {
				if all["ActiveState"] != "inactive" || blocked[queue[0]] != "" {
					continue
				}
				blocked[queue[0]] = cause
			}
			for _, relation := range []string{"RequiredBy", "RequisiteOf", "BoundBy"} {
				units, _ := all[relation].([]string)
				queue = append(queue, units...)
			}
		}
	}
	return blocked
}
