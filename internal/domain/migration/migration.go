// Package migration decides which node may run a virtual machine during and after a live
// migration.
//
// The virtual machine (the guest) arrives paused on the destination node. The source node then records
// that it will never run the guest again ("gives it up"), destroys its own copy, and verifies that the
// copy is gone. Only then does it permit the destination to resume the guest ("releases it"). The release
// reaches the destination directly or through the control plane. Until the source has given the guest up,
// it may declare the attempt failed and resume its own copy.
//
// The caller must save a changed Record durably before it acts on it or tells anyone.
package migration

import (
	"fmt"
	"slices"

	"muster.internal/api/resource"
)

// historyLength is how many attempts and placements a Record remembers, in order to ignore outdated
// instructions. A short history is enough: an agent goes back by at most one declaration, and a database
// that is restored from a backup goes back by only a few.
const historyLength = 32

// A Record is what one node knows about one guest. The zero value knows nothing.
type Record struct {
	// Holds is set while this node has the right to run the guest.
	Holds bool `json:"holds,omitempty"`
	// MustResume is set if a migration may have left this node's guest paused.
	MustResume bool `json:"must_resume,omitempty"`

	// These describe the latest attempt to migrate the guest: its instruction, the placement that it was
	// declared for, how far it has come, and why it failed.
	Migration resource.Migration     `json:"migration,omitzero"`
	Placement string                 `json:"placement,omitempty"`
	Step      resource.MigrationStep `json:"step,omitempty"`
	Error     string                 `json:"error,omitempty"`
	// Started is set once the source node has begun to send the guest.
	Started bool `json:"started,omitempty"`

	// These are directories with copies of the guest's disks.
	Disks    string   `json:"disks,omitempty"`    // the only copy that this node may boot
	Incoming string   `json:"incoming,omitempty"` // the copy that the destination receives in the latest attempt
	Given    string   `json:"given,omitempty"`    // the copy that the source gave up in the latest attempt
	Trash    []string `json:"trash,omitempty"`    // copies that the caller must delete

	// Past lists earlier attempts, whose instructions are ignored.
	Past []string `json:"past,omitempty"`
	// Barred lists the placements that gave the guest up or have not received it. These placements
	// may not boot the guest, not even with a declaration from before the migration.
	Barred []string `json:"barred,omitempty"`
}

func (r *Record) isSource() bool { return r.Migration.Role == resource.MigrationSource }

// IsActive reports whether an attempt is in progress.
func (r *Record) IsActive() bool { return r.Step != "" && !r.Step.IsFinal() }

// HasGivenUp reports whether this node is the source of the latest attempt and has called GiveUp, after
// which it may no longer resume its copy of the guest.
func (r *Record) HasGivenUp() bool {
	return r.isSource() && r.Step != resource.MigrationCopying && r.Step != resource.MigrationFailed
}

// IsNew reports whether the instruction m, which may be nil, belongs to an attempt that r has not seen.
func (r *Record) IsNew(m *resource.Migration) bool {
	return m != nil && m.Attempt != r.Migration.Attempt && !slices.Contains(r.Past, m.Attempt)
}

// Instruct updates r from the migration instruction v.Migration. v is the virtual machine as the given
// placement declares it. The instruction may be nil, repeated or outdated.
func (r *Record) Instruct(v *resource.VM, placement string) {
	m := v.Migration
	if r.IsNew(m) {
		r.begin(v, placement)
	}
	if m == nil || m.Attempt != r.Migration.Attempt {
		r.Fail("it is no longer declared")
		return
	}
	r.Migration.Action = m.Action
	if m.Address != "" {
		r.Migration.Address = m.Address
	}
	switch m.Action {
	case resource.MigrationCancel:
		r.Fail("it was canceled")
	case resource.MigrationFinish:
		// Accept acts only on the destination, and Acknowledge only on the source.
		r.Accept()
		r.Acknowledge()
	case resource.MigrationRecover:
		r.recover(v.HasLocalDisks())
	}
}

// begin starts the attempt in v.Migration, and fails an earlier attempt that is still in progress.
func (r *Record) begin(v *resource.VM, placement string) {
	m := v.Migration
	r.Fail("a later attempt has replaced it")
	r.Given = "" // not moved to Trash, because the directory may hold the only copy of the disks
	if r.Migration.Attempt != "" {
		r.Past = remember(r.Past, r.Migration.Attempt)
	}

	r.Migration = *m
	r.Placement = placement
	r.Step = resource.MigrationCopying
	r.Error = ""
	r.Started = false
	switch {
	case r.isSource() && !r.Holds:
		r.Fail("the source does not have the guest")
	case !r.isSource() && r.Holds:
		r.Fail("the destination already has a guest of this name")
	case !r.isSource():
		r.Step = resource.MigrationPrepared
		r.Barred = remember(r.Barred, placement)
		r.Incoming = v.Path() + "/" + m.Attempt
	}
}

// recover ends the attempt after the control plane has established that the other node cannot continue.
// It allows this node to boot the guest if the node has usable disks. localDisks says whether the guest's
// disks are on its node, as opposed to shared storage.
func (r *Record) recover(localDisks bool) {
	if r.Step == resource.MigrationArrived {
		// The received disks may be stale, so they must not be booted. But they are the only copy left, so
		// keep Fail from moving them to Trash.
		r.Incoming = ""
	}
	r.Fail("the other node cannot continue")
	if r.Holds {
		return // this node may run the guest already
	}
	hasOriginalDisks := r.isSource() && r.Step != resource.MigrationDone
	if localDisks && !hasOriginalDisks {
		return // this node has no copy of the disks that it may boot
	}
	if r.HasGivenUp() {
		r.Step, r.Error = resource.MigrationFailed, "the destination was lost during the hand-over"
		r.Disks, r.Given = r.Given, ""
	}
	r.unbar()
}

// Report returns the migration status that a placement reports to the control plane. m is the placement's
// declared instruction, or nil. The caller fills in the fields that are not about migration.
//
// Normally that is the status of the latest attempt. But a restored database may still be waiting for an
// earlier attempt, and only the source can end that wait. So the source reports the earlier attempt as
// failed if it has the guest now, and as done if the guest has left.
func (r *Record) Report(m *resource.Migration, placement string) resource.GuestStatus {
	step, failure := r.Step, r.Error
	wasSourceEarlier := m != nil && m.Role == resource.MigrationSource && slices.Contains(r.Past, m.Attempt)
	switch {
	case !wasSourceEarlier || r.IsActive():
		if step == "" || r.Placement != placement {
			return resource.GuestStatus{}
		}
		m = &r.Migration
	case r.Holds || r.Disks != "":
		step, failure = resource.MigrationFailed, "a later attempt has replaced it"
	default:
		step, failure = resource.MigrationDone, ""
	}
	return resource.GuestStatus{Attempt: m.Attempt, Role: m.Role, Peer: m.Peer, Step: step, Error: failure}
}

// LeftBehind returns the directories with copies of the disks that an earlier version of the record
// (oldRecord) tracked, and that r neither tracks nor has moved to Trash. They stay on the node's disk.
func (r *Record) LeftBehind(oldRecord *Record) []string {
	tracked := append([]string{r.Disks, r.Incoming, r.Given}, r.Trash...)
	return slices.DeleteFunc([]string{oldRecord.Incoming, oldRecord.Given}, func(d string) bool {
		return d == "" || slices.Contains(tracked, d)
	})
}

// unbar allows the placement of the latest attempt to boot the guest.
func (r *Record) unbar() {
	r.Barred = slices.DeleteFunc(slices.Clone(r.Barred), func(p string) bool { return p == r.Placement })
}

// remember returns a copy of the given list with item moved or added to the end. It keeps only the last
// historyLength items.
func remember(all []string, item string) []string {
	all = slices.DeleteFunc(slices.Clone(all), func(s string) bool { return s == item })
	all = append(all, item)
	return all[max(0, len(all)-historyLength):]
}

// Fail ends the attempt, unless it is over or the source has given the guest up.
func (r *Record) Fail(reason string) {
	if r.IsActive() && !r.HasGivenUp() {
		r.Step, r.Error = resource.MigrationFailed, reason
		r.discard(&r.Incoming)
	}
}

// discard moves the directory in one of r's fields to Trash, and clears the field.
func (r *Record) discard(directory *string) {
	if *directory != "" {
		r.Trash = append(slices.Clone(r.Trash), *directory)
		*directory = ""
	}
}

// Interrupt ends an attempt that depended on a connection between the agents, because the agent
// has restarted or the connection has broken. If the guest has already arrived on the destination, the
// attempt goes on, because the source's release can still come through the control plane.
func (r *Record) Interrupt(reason string) {
	if r.Step != resource.MigrationArrived {
		r.Fail(reason)
	}
}

// advance moves the attempt from fromStep to toStep. It does nothing and returns false unless this node
// has the given role and the attempt is at fromStep.
func (r *Record) advance(role resource.MigrationRole, fromStep, toStep resource.MigrationStep) bool {
	if r.Migration.Role != role || r.Step != fromStep {
		return false
	}
	r.Step = toStep
	return true
}

// Send reports whether the source may begin to send the guest and, if so, records that it has begun. It
// returns true at most once in each attempt.
func (r *Record) Send() bool {
	if !r.isSource() || r.Step != resource.MigrationCopying {
		return false
	}
	if r.Started || r.Migration.Action != resource.MigrationStart {
		return false
	}
	r.Started, r.MustResume = true, true
	return true
}

// Receive reports whether the destination may begin to receive the guest and, if so, records that it has
// begun. It returns true at most once in each attempt.
func (r *Record) Receive() bool {
	return r.advance(resource.MigrationDestination, resource.MigrationPrepared, resource.MigrationCopying)
}

// Arrive records that the destination has a paused copy, with its disks on stable storage.
func (r *Record) Arrive() bool {
	return r.advance(resource.MigrationDestination, resource.MigrationCopying, resource.MigrationArrived)
}

// GiveUp records that the source will not run the guest again. Call it only after learning that the
// guest has arrived, while the source's copy is still paused.
func (r *Record) GiveUp() bool {
	if !r.advance(resource.MigrationSource, resource.MigrationCopying, resource.MigrationGivenUp) {
		return false
	}
	r.Holds, r.MustResume = false, false
	r.Barred = remember(r.Barred, r.Placement)
	r.Given, r.Disks = r.Disks, ""
	return true
}

// Release records that the source has verified that its copy of the guest no longer exists, so that the
// destination may resume the guest.
func (r *Record) Release() bool {
	return r.advance(resource.MigrationSource, resource.MigrationGivenUp, resource.MigrationReleased)
}

// Accept records that the destination has received the source's permission to resume the guest. It
// reports whether the destination has accepted the guest, now or earlier.
func (r *Record) Accept() bool {
	if r.advance(resource.MigrationDestination, resource.MigrationArrived, resource.MigrationDone) {
		r.Holds, r.MustResume = true, true
		r.Disks, r.Incoming = r.Incoming, ""
		r.unbar()
	}
	return r.Migration.Role == resource.MigrationDestination && r.Step == resource.MigrationDone
}

// Acknowledge records that the source knows of the destination's acceptance. Only then are the
// source's disks no longer needed.
func (r *Record) Acknowledge() {
	if r.advance(resource.MigrationSource, resource.MigrationReleased, resource.MigrationDone) {
		r.discard(&r.Given)
	}
}

// Abandon records that the guest must stop, because it is no longer declared or the node was expunged.
func (r *Record) Abandon(reason string) {
	r.Fail(reason)
	r.Holds, r.MustResume = false, false
}

// BootBlocker returns why a placement with the instruction m may not boot the guest, or "".
func (r *Record) BootBlocker(m *resource.Migration, placement string) string {
	switch {
	case r.Holds && !r.IsActive():
		return ""
	case r.HasGivenUp() && (r.Placement == placement || r.Step == resource.MigrationGivenUp):
		return fmt.Sprintf("the guest has migrated to node %s", r.Migration.Peer)
	case r.IsActive() && !r.HasGivenUp():
		return "the guest is being migrated"
	// While a migration is declared, only an instruction to recover from the latest attempt allows a boot.
	case slices.Contains(r.Barred, placement),
		m != nil && (m.Action != resource.MigrationRecover || m.Attempt != r.Migration.Attempt):
		return "the guest belongs to another node, or its disks were lost with one"
	}
	return ""
}

// Boot records that the node is about to boot the guest, which BootBlocker has allowed.
func (r *Record) Boot(disks string) {
	if r.Step == resource.MigrationReleased {
		// An earlier placement on this node released the guest, and was never acknowledged. End that attempt.
		r.Step, r.Given = resource.MigrationDone, ""
	}
	r.Holds, r.MustResume = true, false
	r.Disks = disks
}

// A Task is what a node must do next with its libvirt domain for the guest.
type Task string

const (
	TaskNone    Task = ""
	TaskDestroy Task = "destroy"
	TaskResume  Task = "resume"  // resume the domain if it is paused, then clear MustResume
	TaskRelease Task = "release" // call Release
)

// Next returns the task that is due, given whether the libvirt domain exists. No task boots the guest.
func (r *Record) Next(exists bool) Task {
	switch {
	case r.Step == resource.MigrationCopying, r.Step == resource.MigrationArrived:
		return TaskNone
	case exists && !r.Holds:
		return TaskDestroy
	case r.Step == resource.MigrationGivenUp:
		return TaskRelease
	case r.MustResume:
		return TaskResume
	}
	return TaskNone
}
