package api

import (
	"fmt"
	"time"

	"muster.internal/api/resource"
)

// A Guest is a module's virtual machine. It outlives its placements: each migration or restart
// on another node gives it a new one, with the same name and number.
type Guest struct {
	ID     string `json:"guest_id"` // also the UUID of the virtual machine
	Module string `json:"module"`
	Name   string `json:"name"`
	Number int    `json:"number"`
	// Placement is the only placement that may run the guest, or was the last that could. It is
	// empty while a stopped guest that leaves no data behind waits for another node.
	Placement string `json:"placement_id,omitempty"`
	Node      string `json:"node_id"` // of Placement
	// Booted is set once the guest has been seen running. Its disks are never created again.
	Booted bool `json:"booted,omitempty"`
	// Stopped is set from an operator's request to stop the guest until one to start it. The planner
	// never changes it.
	Stopped bool `json:"stopped,omitempty"`
	// Lost says how the guest lost its local disks. It is not replaced.
	Lost string `json:"lost,omitempty"`
	// Retired is set once the guest is no longer desired. It is dropped when it has stopped.
	Retired bool `json:"retired,omitempty"`
	// Migration is the latest attempt. It is shared between blueprints and must not be modified.
	Migration *MigrationAttempt `json:"migration,omitempty"`
	// FailedOn lists the destination of each failed attempt since the guest had to leave its node.
	FailedOn []string `json:"failed_on,omitempty"`
}

// IsMigrating reports whether the guest has an attempt that has not ended.
func (g *Guest) IsMigrating() bool { return g.Migration != nil && !g.Migration.State.Ended() }

// Guest returns the guest with the given ID, or nil.
func (b *Blueprint) Guest(id string) *Guest {
	for i := 0; id != "" && i < len(b.Guests); i++ {
		if b.Guests[i].ID == id {
			return &b.Guests[i]
		}
	}
	return nil
}

// IsIncoming reports whether p is the destination of a migration, and does not have the guest.
func (p *BlueprintPlacement) IsIncoming() bool { return p.Guest != "" && p.Replaces != "" }

// InMigration reports whether p is the source or destination of a migration. Only the migration may
// then change or remove p.
func (p *BlueprintPlacement) InMigration() bool {
	return p.IsIncoming() || p.Guest != "" && p.State == PlacementMoving
}

// MigrationState is the lifecycle state of one attempt to migrate a guest.
type MigrationState string

const (
	MigrationPreparing   MigrationState = "preparing"
	MigrationCopying     MigrationState = "copying"
	MigrationCanceling   MigrationState = "canceling"
	MigrationHandingOver MigrationState = "handing_over"
	MigrationRecovering  MigrationState = "recovering"
	MigrationCleaningUp  MigrationState = "cleaning_up"
	MigrationCompleted   MigrationState = "completed"
	MigrationFailed      MigrationState = "failed"
	MigrationCanceled    MigrationState = "canceled"
)

// MigrationStates lists every state.
var MigrationStates = []MigrationState{MigrationPreparing, MigrationCopying, MigrationCanceling, MigrationHandingOver, MigrationRecovering, MigrationCleaningUp,
	MigrationCompleted, MigrationFailed, MigrationCanceled}

// Ended reports whether s is final.
func (s MigrationState) Ended() bool {
	return s == MigrationCompleted || s == MigrationFailed || s == MigrationCanceled
}

// A MigrationAttempt is one attempt to move a running guest to another node.
type MigrationAttempt struct {
	State   MigrationState `json:"state"`
	Reason  string         `json:"reason"`  // why the guest must leave its node
	Attempt int            `json:"attempt"` // 1, plus the attempts that failed before it
	Error   string         `json:"error,omitempty"`
	// SourceLost is set if the cause of Error is that the source was expunged.
	SourceLost bool `json:"source_lost,omitempty"`
	// The ID of the destination's placement is also that of the attempt and of its Move.
	Source      MigrationEnd `json:"source"`
	Destination MigrationEnd `json:"destination"`
	// CopiedMiB and TotalMiB count memory and local disks. TotalMiB grows while the guest writes.
	CopiedMiB int64 `json:"copied_mib,omitempty"`
	TotalMiB  int64 `json:"total_mib,omitempty"`
	// PauseMillis is how long the guest was paused for the hand-over.
	PauseMillis int64 `json:"pause_millis,omitempty"`
	// ProgressAt is when the state last changed, or the copy was last found to advance.
	ProgressAt time.Time `json:"progress_at"`
}

// A MigrationEnd is the source or the destination of a MigrationAttempt.
type MigrationEnd struct {
	Node      string `json:"node_id"`
	Placement string `json:"placement_id"`
	Address   string `json:"address,omitempty"` // of the destination
	// Action is the instruction in the node's declaration, if there is one.
	Action resource.MigrationAction `json:"action,omitempty"`
}

// WithProgress returns m with the figures in its source's report, which may be nil.
func (m MigrationAttempt) WithProgress(s *resource.GuestStatus) MigrationAttempt {
	if s != nil && s.Attempt == m.Destination.Placement && s.TotalMiB > 0 {
		m.CopiedMiB, m.TotalMiB, m.PauseMillis = min(max(s.CopiedMiB, 0), s.TotalMiB), s.TotalMiB, max(s.PauseMillis, 0)
	}
	return m
}

// Details describes the attempt beyond its state: why it began, how far it came, and its error.
func (m *MigrationAttempt) Details() string {
	text := "live migration: " + m.Reason
	if m.Attempt > 1 {
		text = fmt.Sprintf("live migration, attempt %d: %s", m.Attempt, m.Reason)
	}
	for _, part := range []string{m.Progress(), m.Error} {
		if part != "" {
			text += "; " + part
		}
	}
	return text
}

// Progress describes how much has been copied, or returns "" if that is unknown.
func (m *MigrationAttempt) Progress() string {
	if m.TotalMiB == 0 {
		return ""
	}
	text := fmt.Sprintf("%d of %d MiB", m.CopiedMiB, m.TotalMiB)
	if m.PauseMillis > 0 {
		text += fmt.Sprintf(", paused for %d ms", m.PauseMillis)
	}
	return text
}
