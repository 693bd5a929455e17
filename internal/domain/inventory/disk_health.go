package inventory

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// StaleVerdictReason explains a healthy verdict that has become unknown with age.
const StaleVerdictReason = "its last verdict is too old"

// conditionsByWeight ranks disk conditions. If the paths of one disk have different verdicts, the
// condition that is latest in this list applies.
var conditionsByWeight = []api.DiskCondition{
	api.DiskUnknown, api.DiskPending, api.DiskHealthy, api.DiskWarning, api.DiskFailing,
}

// VerdictOn returns the health verdict for the disk d, given all the verdicts that its agent reported,
// which are per device path. It ignores verdicts with a condition that this version does not know.
func VerdictOn(d api.Disk, all []api.DiskVerdict) api.DiskVerdict {
	if d.Unusable != "" {
		return api.DiskVerdict{Condition: api.DiskWarning, Reason: d.Unusable}
	}
	best := api.DiskVerdict{Condition: api.DiskUnknown, Reason: "its agent reports no verdict"}
	weight := -1
	fileSystemErrors := "" // from any path, not only from the path with the best verdict
	for _, v := range all {
		if !slices.Contains(d.AllPaths(), v.Path) {
			continue
		}
		if w := slices.Index(conditionsByWeight, v.Condition); w > weight {
			best, weight = v, w
		}
		fileSystemErrors = cmp.Or(fileSystemErrors, v.FileSystemErrors)
	}
	best.FileSystemErrors = fileSystemErrors
	return best
}

// NextDiskHealth returns a disk's health after a verdict that arrived at now. was is the disk's previous
// health, and is zero for a disk that is new to its node.
func NextDiskHealth(was api.DiskHealth, v api.DiskVerdict, now time.Time) api.DiskHealth {
	const maxAgeSeconds = 365 * 24 * 60 * 60
	age := time.Duration(min(max(v.AgeSeconds, 0), maxAgeSeconds)) * time.Second
	if v.Condition == api.DiskHealthy && age >= api.DiskVerdictTTL {
		v.Condition, v.Reason = api.DiskUnknown, StaleVerdictReason
	}
	switch {
	case was.Failing() && (v.Condition == api.DiskUnknown || v.Condition == api.DiskPending):
		return was // a failing disk stays failing until a new check says otherwise
	case v.Condition == api.DiskPending && was.Condition != "":
		return was // keep the previous verdict while the check is running
	case v.Condition == api.DiskWarning, v.FileSystemErrors != "" && v.Condition != api.DiskFailing:
		var reasons []string
		if v.Condition == api.DiskWarning {
			reasons = append(reasons, cmp.Or(v.Reason, "the drive gave no reason"))
		} else if v.Condition != api.DiskHealthy {
			age = 0 // the drive gave no verdict, so the warning is as new as the file system's error count
		}
		if v.FileSystemErrors != "" {
			reasons = append(reasons, "its file system has counted "+v.FileSystemErrors)
		}
		return api.DiskHealth{Condition: api.DiskWarning, Reason: strings.Join(reasons, "; "), CheckedAt: now.Add(-age)}
	case v.Condition == api.DiskHealthy:
		return api.DiskHealth{Condition: api.DiskHealthy, CheckedAt: now.Add(-age)}
	case v.Condition == api.DiskFailing:
		return api.DiskHealth{Condition: api.DiskFailing, Reason: cmp.Or(v.Reason, "the drive gave no reason"), CheckedAt: now.Add(-age)}
	}
	return api.DiskHealth{Condition: v.Condition, Reason: v.Reason, CheckedAt: was.CheckedAt}
}

// AdoptionWarnings returns what a person should know before adopting a disk. Each warning
// prevents automatic adoption.
func AdoptionWarnings(d api.HardwareDisk, h api.DiskHealth, minimums []api.FirmwareMinimum) []string {
	all := BelowMinimum(api.Hardware{Disks: []api.HardwareDisk{d}}, minimums)
	if h.Failing() {
		all = append(all, "disk "+d.Describe()+" is failing ("+h.Reason+"), so nothing will be placed on it")
	} else if h.Faulty() && d.Unusable == "" {
		all = append(all, "disk "+d.Describe()+" has a warning ("+h.Reason+")")
	}
	return all
}

// Degraded reports whether the pool lacks a disk, redundancy or data, or has a disk with errors.
func (p *Pool) Degraded() bool {
	return p.Damaged != "" || slices.ContainsFunc(p.Groups, func(g PoolGroup) bool { return g.isDegraded() })
}

// Lacks reports whether the pool is degraded because its member disk d is missing or not online.
func (p *Pool) Lacks(d api.NodeDisk) bool {
	if _, m := p.Find(d.Disk.Identity()); m != nil {
		return m.State != MemberOnline && !m.Incoming
	}

	// The pool cannot report the identity of a disk that is gone, so infer whether a gap belongs to d.
	if len(p.incompleteGroups()) == 0 {
		return false
	}
	if d.State == api.DiskInService {
		return d.Replaces == "" // a replacement disk may simply not have joined the pool yet
	}
	return d.ReplacedBy == "" // the gap of a disk that was replaced has been filled
}

// ErrorsOn returns the errors that the pool has counted on a disk.
func (p *Pool) ErrorsOn(d api.Disk) PoolErrors {
	if _, m := p.Find(d.Identity()); m != nil {
		return m.Errors
	}
	return PoolErrors{}
}

// HasErrors reports whether the pool has counted errors on any disk.
func (p *Pool) HasErrors() bool {
	return slices.ContainsFunc(p.Groups, func(g PoolGroup) bool {
		return slices.ContainsFunc(g.Members, func(m PoolMember) bool { return m.Errors.Any() })
	})
}
