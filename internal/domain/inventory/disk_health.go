package inventory

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api"
)

// StaleVerdictReason explains a healthy verdict that has become unknown with age.
const StaleVerdictReason = "its last verdict is too old"

// conditionsByWeight orders the verdicts on the paths of one disk. The last one counts.
var conditionsByWeight = []api.DiskCondition{api.DiskUnknown, api.DiskPending, api.DiskHealthy, api.DiskFailing}

// VerdictOn returns the verdict among an agent's that applies to a disk. It ignores conditions
// that it does not know.
func VerdictOn(d api.Disk, all []api.DiskVerdict) api.DiskVerdict {
	best, weight := api.DiskVerdict{Condition: api.DiskUnknown, Reason: "its agent reports no verdict"}, -1
	for _, v := range all {
		if w := slices.Index(conditionsByWeight, v.Condition); w > weight && slices.Contains(d.AllPaths(), v.Path) {
			best, weight = v, w
		}
	}
	return best
}

// NextDiskHealth returns a disk's health after a verdict that arrived at now. was is zero for a
// disk that is new to its node.
func NextDiskHealth(was api.DiskHealth, v api.DiskVerdict, now time.Time) api.DiskHealth {
	const maxAgeSeconds = 365 * 24 * 60 * 60
	age := time.Duration(min(max(v.AgeSeconds, 0), maxAgeSeconds)) * time.Second
	if v.Condition == api.DiskHealthy && age >= api.DiskVerdictTTL {
		v.Condition, v.Reason = api.DiskUnknown, StaleVerdictReason
	}
	switch {
	case v.Condition == api.DiskHealthy:
		return api.DiskHealth{Condition: api.DiskHealthy, CheckedAt: now.Add(-age)}
	case v.Condition == api.DiskFailing:
		return api.DiskHealth{Condition: api.DiskFailing, Reason: cmp.Or(v.Reason, "the drive gave no reason"), CheckedAt: now.Add(-age)}
	case was.Failing(), v.Condition == api.DiskPending && was.Condition != "":
		return was
	}
	return api.DiskHealth{Condition: v.Condition, Reason: v.Reason, CheckedAt: was.CheckedAt}
}

// AdoptionWarnings returns what a person should know before adopting a disk. Each warning
// prevents automatic adoption.
func AdoptionWarnings(d api.HardwareDisk, h api.DiskHealth, minimums []api.FirmwareMinimum) []string {
	all := BelowMinimum(api.Hardware{Disks: []api.HardwareDisk{d}}, minimums)
	if h.Failing() {
		all = append(all, "disk "+d.Describe()+" is failing ("+h.Reason+"), so nothing will be placed on it")
	}
	return all
}

// Degraded reports whether the pool lacks a disk, redundancy or data.
func (p *Pool) Degraded() bool {
	return p.Damaged != "" || slices.ContainsFunc(p.Groups, func(g PoolGroup) bool { return g.countUnavailable() > 0 || g.Uneven })
}

// Lacks reports whether the pool has a place for its member d that d does not fill.
func (p *Pool) Lacks(d api.NodeDisk) bool {
	if _, m := p.Find(d.Disk.Identity()); m != nil {
		return m.State != MemberOnline && !m.Incoming
	}
	// The pool cannot name a disk that is gone. One that has left the fleet may have been
	// replaced long ago.
	return len(p.incompleteGroups()) > 0 && (d.State == api.DiskInService && d.Replaces == "" || d.State != api.DiskInService && d.ReplacedBy == "")
}
