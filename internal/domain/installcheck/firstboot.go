package installcheck

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
)

// JudgeFirstBoot returns the conditions of a node that was installed on the approved disk. A run of
// cloud-init that is not overdue is no condition.
func JudgeFirstBoot(b api.FirstBoot, approved api.Disk) condition.Report {
	r := condition.Report{Source: api.SourceInstall, Unchecked: map[string]string{}}
	add := func(key, message, remedy string) {
		r.Findings = append(r.Findings,
			condition.Finding{Key: key, Severity: api.SeverityCritical, Message: message, Remedy: remedy})
	}
	const inspect = "log in and read /var/log/cloud-init.log; "
	switch b.CloudInit {
	case api.CloudInitDone:
	case api.CloudInitRunning:
		r.Unchecked["cloud-init/failed"] = "cloud-init has not finished"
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
				"remove or erase the other disk, and restart the machine; if you moved the system yourself, acknowledge this")
			break
		}
	}
	return r
}
