package api

import (
	"fmt"
	"time"

	"muster.internal/api/resource"
)

// A Guest is a module's virtual machine. It outlives its placements: each migration or restart on
// another node gives the guest a new placement, with the same name and number.
type Guest struct {
	ID     string `json:"guest_id"` // also the UUID of the virtual machine
	Module string `json:"module"`
	Name   string `json:"name"`
	Number int    `json:"number"`
	// Placement is the ID of the only placement that may run the guest or, if none may, of the last
	// placement that could. It is empty while a stopped guest without local data waits to be placed
	// on another node.
	Placement string `json:"placement_id,omitempty"`
	Node      string `json:"node_id"` // the node of Placement
	// Booted is set once the guest has been seen running. From then on its disks must already
	// exist, and an agent never creates them afresh.
	Booted bool `json:"booted,omitempty"`
	// Stopped is set when an operator asks to stop the guest, and cleared when an operator asks to
	// start it. The planner never changes this field.
	Stopped bool `json:"stopped,omitempty"`
	// Lost describes how the guest lost its local disks, and is empty if it has not lost them. A
	// guest that has lost its disks is not started on another node.
	Lost string `json:"lost,omitempty"`
	// Retired is set once the guest is no longer desired. The guest is dropped from the blueprint
	// when it has stopped.
	Retired bool `json:"retired,omitempty"`
	// Migration is the latest attempt to migrate the guest. Several blueprints may point to the same
	// MigrationAttempt, so it must not be modified in place.
	Migration *MigrationAttempt `json:"migration,omitempty"`
	// FailedOn lists the destination node of each migration that has failed since the guest had to
	// leave its node.
	FailedOn []string `json:"failed_on,omitempty"`
}

// IsMigrating reports whether a migration of the guest is in progress.
func (g *Guest) IsMigrating() bool { return g.Migration != nil && !g.Migration.State.Ended() }

// Guest returns the guest with the given ID, or nil.
func (b *Blueprint) Guest(id string) *Guest {
	if id == "" {
		return nil
	}
	for i := range b.Guests {
		if b.Guests[i].ID == id {
			return &b.Guests[i]
		}
	}
	return nil
}

// IsIncoming reports whether p is the destination of a migration, and has not received the guest
// yet.
func (p *BlueprintPlacement) IsIncoming() bool { return p.Guest != "" && p.Replaces != "" }

// InMigration reports whether p is the source or destination of a migration. Only the migration may
// then change or remove p.
func (p *BlueprintPlacement) InMigration() bool {
	isSource := p.Guest != "" && p.State == PlacementMoving
	return isSource || p.IsIncoming()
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
var MigrationStates = []MigrationState{
	MigrationPreparing, MigrationCopying, MigrationCanceling, MigrationHandingOver, MigrationRecovering,
	MigrationCleaningUp, MigrationCompleted, MigrationFailed, MigrationCanceled,
}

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
	// SourceLost is set if the attempt failed because the source node was expunged.
	SourceLost bool `json:"source_lost,omitempty"`
	// Source is where the guest leaves from, and Destination is where it goes. Destination.Placement
	// also serves as the ID of the attempt, and of the Move that records the attempt.
	Source      MigrationEnd `json:"source"`
	Destination MigrationEnd `json:"destination"`
	// CopiedMiB is how much of the guest's memory and local disks has been copied, out of TotalMiB.
	// TotalMiB grows while the guest writes, because changed data must be copied again.
	CopiedMiB int64 `json:"copied_mib,omitempty"`
	TotalMiB  int64 `json:"total_mib,omitempty"`
	// PauseMillis is how long the guest was paused while it switched to the destination node.
	PauseMillis int64 `json:"pause_millis,omitempty"`
	// ProgressAt is when the state last changed, or the copy was last found to advance.
	ProgressAt time.Time `json:"progress_at"`
}

// A MigrationEnd is the source or the destination of a MigrationAttempt.
type MigrationEnd struct {
	Node      string `json:"node_id"`
	Placement string `json:"placement_id"`
	Address   string `json:"address,omitempty"` // set only for the destination
	// Action is the migration step that the node's declaration tells its agent to perform, if any.
	Action resource.MigrationAction `json:"action,omitempty"`
}

// WithProgress returns m with the copy progress from s, which is the guest's status as the source
// node reported it. It returns m unchanged if s is nil, is about another attempt, or has no
// progress.
func (m MigrationAttempt) WithProgress(s *resource.GuestStatus) MigrationAttempt {
	if s != nil && s.Attempt == m.Destination.Placement && s.TotalMiB > 0 {
		m.CopiedMiB = min(max(s.CopiedMiB, 0), s.TotalMiB)
		m.TotalMiB = s.TotalMiB
		m.PauseMillis = max(s.PauseMillis, 0)
	}
	return m
}

// Details describes why the attempt began, how far it came, and its error. It does not include the
// state.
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
