// Package turncheck judges whether a node would come back from a patch, a reboot or an image upgrade. The
// agent reads the facts.
//
// A requirement that is not met halts a rollout, and false alarms would stop a fleet's patching. So only a
// fault that is certain counts, and anything doubtful is reported as unchecked.
package turncheck

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// A Check collects the judgments of one turn. It lists only the requirements that have been judged.
type Check struct {
	api.TurnCheck
	// Accepted names the faults that a person has accepted.
	Accepted []string
}

// requirement returns the named requirement, and adds it as met if it is new.
func (c *Check) requirement(name api.RequirementName) *api.Requirement {
	if !slices.ContainsFunc(c.Requirements, func(r api.Requirement) bool { return r.Name == name }) {
		c.Requirements = append(c.Requirements, api.Requirement{Name: name, State: api.RequirementMet})
	}
	return c.Requirements.Get(name)
}

// fault records why a requirement is not met. object is the fault's name in api.TurnCheck.Unmet.
func (c *Check) fault(name api.RequirementName, object, format string, args ...any) {
	r := c.requirement(name)
	switch {
	case len(r.Faults) == api.MaxCheckNotes, slices.Contains(c.Unmet, object):
	case slices.Contains(c.Accepted, object):
		r.AddFault("a person has accepted a fault")
	default:
		r.AddFault(fmt.Sprintf(format, args...))
		c.Unmet = append(c.Unmet, object)
	}
}

// Unchecked records why a requirement, or a part of it, could not be verified.
func (c *Check) Unchecked(name api.RequirementName, format string, args ...any) {
	if r := c.requirement(name); len(r.Unchecked) < api.MaxCheckNotes {
		r.AddUnchecked(fmt.Sprintf(format, args...))
	}
}

// ToolFailed must follow the judgment of a tool's findings. If the tool has failed with err, and none of them
// explains that, it may be missing or may have given up, so the requirement is unchecked. err may be nil.
func (c *Check) ToolFailed(name api.RequirementName, tool string, err error) {
	if err != nil && c.requirement(name).State == api.RequirementMet {
		c.Unchecked(name, "%s failed: %v", tool, err)
	}
}

// Downloads judges whether a patch has its packages. err is why they could not be downloaded, or nil.
func (c *Check) Downloads(err error) {
	c.requirement(api.RequireDownloads)
	if err != nil {
		c.fault(api.RequireDownloads, "downloads", "%v", err)
	}
}

// Room describes what a turn writes below one directory. Sizes are in bytes.
type Room struct {
	Dir  string
	Free int64
	// Err is why Free is unknown, or nil.
	Err error
	// Freed is the size of what the turn removes before it writes.
	Freed int64
	// The turn writes at least Needed, and may write Margin in addition.
	Needed, Margin int64
}

// Room judges whether what a turn writes fits.
func (c *Check) Room(r Room) {
	c.requirement(api.RequireRoom)
	available := r.Free + r.Freed
	has := r.Dir + " has " + display.Size(r.Free) + " free"
	if r.Freed > 0 {
		has += " and gains " + display.Size(r.Freed)
	}
	switch {
	case r.Err != nil:
		c.Unchecked(api.RequireRoom, "%v", r.Err)
	case available < r.Needed:
		c.fault(api.RequireRoom, "room:"+r.Dir, "%s, but needs about %s; free some space there", has, display.Size(r.Needed))
	case available < r.Needed+r.Margin:
		c.Unchecked(api.RequireRoom, "%s, and may need up to %s", has, display.Size(r.Needed+r.Margin))
	}
}

// RoomForRoot returns r with what the root file system of a new image needs on the pool. archiveSize is the size
// of its compressed archive, and oldRoots the number of root file systems that are removed first.
func RoomForRoot(r Room, archiveSize int64, oldRoots int) Room {
	// The archive stays until it is unpacked. The files take as much again on a pool that compresses them as well as
	// the archive does, and about four times as much on one that does not compress.
	r.Needed, r.Margin = 2*archiveSize, 3*archiveSize
	r.Freed = int64(oldRoots) * archiveSize
	if oldRoots > 0 { // their real size is unknown, so a lack of room is not certain
		r.Needed, r.Margin = 0, r.Needed+r.Margin
	}
	return r
}
