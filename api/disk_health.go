package api

import "time"

// DiskCondition is a drive's own verdict on its health: the SMART status of an ATA or SCSI
// drive, or the critical warnings of an NVMe drive.
type DiskCondition string

const (
	DiskHealthy DiskCondition = "healthy"
	DiskFailing DiskCondition = "failing"
	DiskUnknown DiskCondition = "unknown"
	// DiskPending means that the agent's first check of the disk has not ended.
	DiskPending DiskCondition = "pending"
)

const (
	// DiskVerdictInterval is how often an agent repeats verdicts that have not changed.
	DiskVerdictInterval = time.Hour
	// DiskVerdictTTL is the age at which a healthy verdict becomes unknown.
	DiskVerdictTTL = 3 * DiskVerdictInterval
)

// A DiskVerdict is the result of an agent's last check of a disk.
type DiskVerdict struct {
	Path      string        `json:"path"`
	Condition DiskCondition `json:"condition"`
	Reason    string        `json:"reason,omitempty"` // why it is failing or unknown
	// AgeSeconds is the time since the drive gave the verdict. It does not depend on the
	// machine's clock.
	AgeSeconds int64 `json:"age_seconds,omitempty"`
}

// DiskHealth is what the control plane knows about a disk's health. A failing disk stays
// failing until the drive reports that it is healthy.
type DiskHealth struct {
	Condition DiskCondition `json:"condition"`
	Reason    string        `json:"reason,omitempty"` // why it is failing or unknown
	// CheckedAt is when the drive last gave a verdict, or zero if it never has.
	CheckedAt time.Time `json:"checked_at,omitzero"`
}

// Failing reports whether the drive predicts or reports its own failure.
func (h DiskHealth) Failing() bool { return h.Condition == DiskFailing }
