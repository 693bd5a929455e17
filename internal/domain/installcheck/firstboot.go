package installcheck

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
)

// Unfinished is why a node waits while nothing is known to be wrong with its first boot.
const Unfinished = "cloud-init has not finished"

// FirstBootWait returns why a new node with these conditions of its first boot gets no work yet, or "".
// Acknowledging them lets an operator accept a node whose first boot went wrong.
func FirstBootWait(conditions []condition.Record, isDone bool) string {
	if i := slices.IndexFunc(conditions, func(c condition.Record) bool { return c.Acknowledged == nil }); i >= 0 {
		return conditions[i].Message
	}
	if isDone || len(conditions) > 0 {
		return ""
	}
	return Unfinished
}

// JudgeFirstBoot returns the conditions of a node that was installed on the approved disk. b is nil if its agent
// reports no first boot. Nothing is judged while cloud-init runs, until it is overdue.
func JudgeFirstBoot(b *api.FirstBoot, approved api.Disk) condition.Report {
	r := condition.Report{Source: api.SourceInstall, Unchecked: map[string]string{}}
	add := func(key, message, remedy string) {
		r.Findings = append(r.Findings,
			condition.Finding{Key: key, Severity: api.SeverityCritical, Message: message, Remedy: remedy})
	}
	if b == nil {
		add("cloud-init/unreported", "its agent reports no first boot, so it may not run the installed system",
			"check which system it has booted, or acknowledge this to use the node as it is")
		return r
	}
	const inspect = "log in and read /var/log/cloud-init.log; "
	switch b.CloudInit {
	case api.CloudInitDone:
	case api.CloudInitRunning:
		r.Unchecked[""] = Unfinished
		return r
	case api.CloudInitOverdue:
		add("cloud-init/overdue", "cloud-init has not finished, long after the boot",
			inspect+"end the command that hangs, or acknowledge this to use the node as it is")
	default:
		add("cloud-init/failed", "cloud-init failed: "+cmp.Or(strings.Join(b.Errors, "; "), "it gave no reason"),
			inspect+"reinstall the machine with corrected user data, or finish by hand and acknowledge this")
	}
	if !slices.ContainsFunc(b.Mounts, func(m api.MountedDisks) bool { return m.Path == "/" && len(m.Disks) > 0 }) {
		r.Unchecked["disk"] = "the node could not tell which disk holds its root"
	}
	for _, m := range b.Mounts {
		if len(m.Disks) > 0 && !slices.ContainsFunc(m.Disks, approved.Matches) {
			add("disk", "it mounted "+m.Path+" from "+m.Disks[0].Describe()+
				", and not from the approved disk, "+approved.Describe(),
				"remove or erase the other disk, and restart the machine; if you moved the system yourself, "+
					"acknowledge this")
			break
		}
	}
	return r
}
