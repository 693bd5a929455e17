// Package migration decides which node may run a virtual machine during and after a live
// migration.
//
// The guest arrives paused. The source then records that it has given the guest up, destroys its
// copy, reads it back as gone, and only then releases the guest. The destination resumes its copy
// only after that release, which reaches it directly or through the control plane. Until the
// source has given the guest up, it may fail the attempt and resume its own copy.
//
// The caller must save a changed Record durably before it acts on it or tells anyone.
package migration

import (
	"fmt"
	"slices"

	"muster.internal/api/resource"
)

// historyLength is how many attempts and placements a Record remembers. An agent goes back at
// most one declaration, and a restored database a few.
const historyLength = 32

// A Record is what one node knows about one guest. The zero value knows nothing.
type Record struct {
	// Holds is set while this node has the right to run the guest.
	Holds bool `json:"holds,omitempty"`
	// MustResume is set if a migration may have left this node's guest paused.
	MustResume bool `json:"must_resume,omitempty"`

	// The latest attempt, and the placement that it was declared for.
	Migration resource.Migration     `json:"migration,omitzero"`
	Placement string                 `json:"placement,omitempty"`
	Step      resource.MigrationStep `json:"step,omitempty"`
	Error     string                 `json:"error,omitempty"`
	// Started is set once the source has begun to send.
	Started bool `json:"started,omitempty"`

	// Disks is the directory of the only copy that this node may boot. Incoming receives the copy
	// of the latest attempt, and Given has the one that was given up in it. The caller deletes the
	// directories in Trash.
	Disks    string   `json:"disks,omitempty"`
	Incoming string   `json:"incoming,omitempty"`
	Given    string   `json:"given,omitempty"`
	Trash    []string `json:"trash,omitempty"`

	// Past lists earlier attempts, whose instructions are ignored.
	Past []string `json:"past,omitempty"`
	// Barred lists the placements that gave the guest up or have not received it. No declaration
	// of theirs boots it, however old.
	Barred []string `json:"barred,omitempty"`
}

func (r *Record) isSource() bool { return r.Migration.Role == resource.MigrationSource }

// IsActive reports whether an attempt is in progress.
func (r *Record) IsActive() bool { return r.Step != "" && !r.Step.IsFinal() }

// HasGivenUp reports whether the source has passed the point of no return in the latest attempt.
func (r *Record) HasGivenUp() bool {
	return r.isSource() && r.Step != resource.MigrationCopying && r.Step != resource.MigrationFailed
}

// IsNew reports whether m begins an attempt.
func (r *Record) IsNew(m *resource.Migration) bool {
	return m != nil && m.Attempt != r.Migration.Attempt && !slices.Contains(r.Past, m.Attempt)
}

// Instruct applies the instruction in a placement's declared guest. It may be nil, repeated or
// outdated.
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
		r.Accept()
		r.Acknowledge()
	case resource.MigrationRecover:
		r.recover(v.HasLocalDisks())
	}
}

func (r *Record) begin(v *resource.VM, placement string) {
	m := v.Migration
	r.Fail("a later attempt has replaced it")
	r.Given = "" // it may be the only copy, so it stays on the disk
	if r.Migration.Attempt != "" {
		r.Past = remember(r.Past, r.Migration.Attempt)
	}
	r.Migration, r.Placement, r.Step, r.Error, r.Started = *m, placement, resource.MigrationCopying, "", false
	switch {
	case r.isSource() && !r.Holds:
		r.Fail("the source does not have the guest")
	case !r.isSource() && r.Holds:
		r.Fail("the destination already has a guest of this name")
	case !r.isSource():
		r.Step, r.Barred, r.Incoming = resource.MigrationPrepared, remember(r.Barred, placement), v.Path()+"/"+m.Attempt
	}
}

func (r *Record) recover(localDisks bool) {
	if r.Step == resource.MigrationArrived {
		r.Incoming = "" // it may be stale, so it is not booted, but it is the only copy left
	}
	r.Fail("the other node cannot continue")
	if r.Holds || localDisks && (!r.isSource() || r.Step == resource.MigrationDone) {
		return
	}
	if r.HasGivenUp() {
		r.Step, r.Error = resource.MigrationFailed, "the destination was lost during the hand-over"
		r.Disks, r.Given = r.Given, ""
	}
	r.unbar()
}

// Report returns the attempt that a placement with the instruction m reports on, and how far it has
// come. The other fields are left to the caller.
//
// A restored database may wait for an attempt that later ones have followed. Only the source can end
// that wait, so it answers with what has become of the guest since: it is here, or it has left.
func (r *Record) Report(m *resource.Migration, placement string) resource.GuestStatus {
	step, failure := r.Step, r.Error
	switch {
	case m == nil || m.Role != resource.MigrationSource || !slices.Contains(r.Past, m.Attempt) || r.IsActive():
		if m = &r.Migration; step == "" || r.Placement != placement {
			return resource.GuestStatus{}
		}
	case r.Holds || r.Disks != "":
		step, failure = resource.MigrationFailed, "a later attempt has replaced it"
	default:
		step, failure = resource.MigrationDone, ""
	}
	return resource.GuestStatus{Attempt: m.Attempt, Role: m.Role, Peer: m.Peer, Step: step, Error: failure}
}

// LeftBehind returns the copies of the disks that the record has stopped tracking since before,
// without discarding them.
func (r *Record) LeftBehind(before *Record) []string {
	return slices.DeleteFunc([]string{before.Incoming, before.Given}, func(d string) bool {
		return d == "" || d == r.Disks || d == r.Incoming || d == r.Given || slices.Contains(r.Trash, d)
	})
}

func (r *Record) unbar() {
	r.Barred = slices.DeleteFunc(slices.Clone(r.Barred), func(p string) bool { return p == r.Placement })
}

func remember(all []string, one string) []string {
	all = append(slices.DeleteFunc(slices.Clone(all), func(s string) bool { return s == one }), one)
	return all[max(0, len(all)-historyLength):]
}

// Fail ends the attempt, unless it is over or the source has given the guest up.
func (r *Record) Fail(reason string) {
	if r.IsActive() && !r.HasGivenUp() {
		r.Step, r.Error = resource.MigrationFailed, reason
		r.discard(&r.Incoming)
	}
}

func (r *Record) discard(directory *string) {
	if *directory != "" {
		r.Trash, *directory = append(slices.Clone(r.Trash), *directory), ""
	}
}

// Interrupt ends an attempt that depended on a connection between the agents, because the agent
// has restarted or the connection has broken. An arrived guest still waits for its release.
func (r *Record) Interrupt(reason string) {
	if r.Step != resource.MigrationArrived {
		r.Fail(reason)
	}
}

// advance takes a step, and reports whether the attempt was at the one before.
func (r *Record) advance(role resource.MigrationRole, from, to resource.MigrationStep) bool {
	if r.Migration.Role != role || r.Step != from {
		return false
	}
	r.Step = to
	return true
}

// Send reports whether the source may begin to copy. It may do so once in each attempt.
func (r *Record) Send() bool {
	if !r.isSource() || r.Step != resource.MigrationCopying || r.Started || r.Migration.Action != resource.MigrationStart {
		return false
	}
	r.Started, r.MustResume = true, true
	return true
}

// Receive reports whether the destination may begin to copy. It may do so once in each attempt.
func (r *Record) Receive() bool {
	return r.advance(resource.MigrationDestination, resource.MigrationPrepared, resource.MigrationCopying)
}

// Arrive records that the destination has a paused copy, with its disks on stable storage.
func (r *Record) Arrive() bool {
	return r.advance(resource.MigrationDestination, resource.MigrationCopying, resource.MigrationArrived)
}

// GiveUp records that the source will not run the guest again. Call it only on hearing that the
// guest has arrived, while the source's copy is still paused.
func (r *Record) GiveUp() bool {
	if !r.advance(resource.MigrationSource, resource.MigrationCopying, resource.MigrationGivenUp) {
		return false
	}
	r.Holds, r.MustResume, r.Barred = false, false, remember(r.Barred, r.Placement)
	r.Given, r.Disks = r.Disks, ""
	return true
}

// Release records that the source has read its copy back as gone.
func (r *Record) Release() bool {
	return r.advance(resource.MigrationSource, resource.MigrationGivenUp, resource.MigrationReleased)
}

// Accept records that the source's release has reached the destination. It reports whether the
// destination has accepted the guest, now or earlier.
func (r *Record) Accept() bool {
	if r.advance(resource.MigrationDestination, resource.MigrationArrived, resource.MigrationDone) {
		r.Holds, r.MustResume, r.Disks, r.Incoming = true, true, r.Incoming, ""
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
	case slices.Contains(r.Barred, placement), m != nil && (m.Action != resource.MigrationRecover || m.Attempt != r.Migration.Attempt):
		return "the guest belongs to another node, or its disks were lost with one"
	}
	return ""
}

// Boot records that the node is about to boot the guest, which BootBlocker has allowed.
func (r *Record) Boot(disks string) {
	if r.Step == resource.MigrationReleased { // for an earlier placement
		r.Step, r.Given = resource.MigrationDone, ""
	}
	r.Holds, r.MustResume, r.Disks = true, false, disks
}

// A Task is what a node must do about its domain.
type Task string

const (
	TaskNone    Task = ""
	TaskDestroy Task = "destroy"
	TaskResume  Task = "resume"  // resume the domain if it is paused, then clear MustResume
	TaskRelease Task = "release" // call Release
)

// Next returns the task that is due, given whether the domain exists. No task boots the guest.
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
