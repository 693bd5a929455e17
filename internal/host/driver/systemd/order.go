package systemd

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	unitname "github.com/coreos/go-systemd/v22/unit"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/sys/atomicfile"
)

// orderDir is where systemd expects the drop-ins that programs write (systemd.unit(5)). In UnitDir, they
// would get in the way of declared drop-in directories.
const orderDir = "/etc/systemd/system.control"

const orderFileName = "muster-order.conf"

// OrderBoot implements agent.BootOrderer with a drop-in for each unit that waits for anything.
func (s *Driver) OrderBoot(units map[string]*agent.BootOrder) (failures map[string]error) {
	// An order that systemd has loaded from an outdated drop-in can look like a cycle, so a second round
	// follows if the first has changed anything.
	for range 2 {
		o := &orderer{dir: orderDir, load: s.readAfter, units: map[string]*orderedUnit{}}
		var changed bool
		changed, failures = o.write(units)
		if !changed {
			break
		}
		s.loaded, s.unitsChanged = false, true
		s.LoadChangedUnits()
	}
	return failures
}

// An orderedUnit is a unit's place in systemd's order.
type orderedUnit struct {
	id    string   // its own name, even if it was read by an alias
	after []string // includes the units that name it in Before=
	found bool     // it has a unit file, or is an active mount
}

// readAfter asks systemd what the named unit is ordered after.
func (s *Driver) readAfter(name string) (*orderedUnit, error) {
	bus, err := s.connect()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	all, err := bus.GetUnitPropertiesContext(ctx, name)
	if err != nil {
		return nil, fmt.Errorf("cannot get the order of %s from systemd: %w", name, err)
	}
	u := &orderedUnit{found: all["LoadState"] != "not-found"}
	u.id, _ = all["Id"].(string)
	u.after, _ = all["After"].([]string)
	return u, nil
}

// An orderer writes the drop-ins once.
type orderer struct {
	dir   string
	load  func(name string) (*orderedUnit, error)
	units map[string]*orderedUnit // the results of load, with the edges that have been added since
}

// write makes the drop-ins match the given orders, and reports whether it changed any.
func (o *orderer) write(units map[string]*agent.BootOrder) (changed bool, failures map[string]error) {
	failures = map[string]error{}
	names := slices.Collect(maps.Keys(units))
	existing, _ := filepath.Glob(path.Join(o.dir, "*.d", orderFileName)) // the pattern is valid
	for _, file := range existing {
		names = append(names, strings.TrimSuffix(path.Base(path.Dir(file)), ".d"))
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		order, isListed := units[name]
		if !isListed {
			order = new(agent.BootOrder)
		} else if order == nil {
			continue
		}
		text, err := o.render(name, order)
		if err != nil {
			failures[name] = err
			continue
		}
		wrote, err := putDropIn(path.Join(o.dir, name+".d", orderFileName), text)
		if err != nil {
			failures[name] = err
		}
		changed = changed || wrote
	}
	return changed, failures
}

// render returns the drop-in of the named unit, or "" if it needs none.
func (o *orderer) render(name string, order *agent.BootOrder) (string, error) {
	text, earlier := "", slices.Clone(order.After)
	for _, at := range order.Mounts {
		// The agent mounts the disk, so its mount unit does not exist before then. With BindsTo= or
		// RequiresMountsFor=, a start at boot would fail instead of being skipped.
		mount := unitname.UnitNamePathEscape(at) + ".mount"
		text += "ConditionPathIsMountPoint=" + strings.ReplaceAll(at, "%", "%%") + "\n"
		text += "StopPropagatedFrom=" + mount + "\n"
		earlier = append(earlier, mount)
	}
	slices.Sort(earlier)
	for _, other := range slices.Compact(earlier) {
		added, err := o.addUnlessCyclic(name, other)
		if err != nil {
			return "", err
		}
		if added {
			text += "After=" + other + "\n"
		}
	}
	if text == "" {
		return "", nil
	}
	return "# muster-host derives this file from the node's declaration.\n[Unit]\n" + text, nil
}

// addUnlessCyclic orders a unit after another, unless the units' own files say the opposite. systemd would
// break that cycle at boot by not starting one of its units.
func (o *orderer) addUnlessCyclic(later, earlier string) (added bool, err error) {
	u, err := o.unit(later)
	if err != nil {
		return false, err
	}
	other, err := o.unit(earlier)
	if err != nil {
		return false, err
	}
	isMount := path.Ext(earlier) == ".mount"
	if !u.found || !other.found && !isMount {
		return false, nil // nobody knows yet what its unit file will say
	}
	isCyclic, err := o.isAfter(earlier, u.id, map[string]bool{})
	if err != nil {
		return false, err
	}
	if !isCyclic {
		u.after = append(u.after, other.id)
	}
	return !isCyclic, nil
}

// isAfter reports whether the named unit is the unit with the given ID, or is ordered after it.
func (o *orderer) isAfter(name, id string, visited map[string]bool) (bool, error) {
	if visited[name] {
		return false, nil
	}
	visited[name] = true
	u, err := o.unit(name)
	if err != nil {
		return false, err
	}
	if u.id == id {
		return true, nil
	}
	for _, earlier := range u.after {
		found, err := o.isAfter(earlier, id, visited)
		if err != nil {
			return false, err
		}
		if found {
			return true, nil
		}
	}
	return false, nil
}

// unit returns the named unit, and loads it on first use.
func (o *orderer) unit(name string) (*orderedUnit, error) {
	if u := o.units[name]; u != nil {
		return u, nil
	}
	u, err := o.load(name)
	if err != nil {
		return nil, err
	}
	if o.units[u.id] == nil {
		o.units[u.id] = u
	}
	o.units[name] = o.units[u.id]
	return o.units[name], nil
}

// putDropIn gives a drop-in the given text, or deletes it if that is empty. It reports whether that was a change.
func putDropIn(file, text string) (changed bool, err error) {
	current, _ := os.ReadFile(file) // a file that cannot be read counts as missing
	if string(current) == text {
		return false, nil
	}
	dir := path.Dir(file)
	if text == "" {
		err := errors.Join(os.Remove(file), atomicfile.SyncDir(dir))
		_ = os.Remove(dir) // the directory stays if it holds other drop-ins
		return true, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return false, err
	}
	return true, errors.Join(atomicfile.Replace(file, []byte(text), 0o644), atomicfile.SyncDir(path.Dir(dir)))
}
