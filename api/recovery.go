package api

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// RecoveryService handles a database that went back in time, through a restore, a copied file or a
// failover to a lagging replica.
//
// In recovery mode only operators are served, and nothing is planned, delivered or expired. After
// recovery mode has ended, a node whose declaration is newer than the database's stays "held": it
// keeps its newer declaration and receives nothing, until an admin accepts that the node is rolled
// back to the database's declaration.
type RecoveryService interface {
	// Recovery returns the state of recovery mode, the lost changes and the held nodes.
	Recovery(ctx context.Context) (Recovery, error)
	// ResumeFromRecovery ends recovery mode. It does nothing if the mode is not active.
	ResumeFromRecovery(ctx context.Context) error
	// AcceptRollback lets nodes that have a newer declaration than the database (see HeldNode) go
	// back to the database's declaration. The nodes keep the guests in HeldNode.ReportedGuests.
	// It returns CodeConflict if recovery mode is active, if one of the nodes is not a HeldNode, if
	// one of those guests may also be running elsewhere, or if a node has data that r does not confirm.
	AcceptRollback(ctx context.Context, r AcceptRollbackRequest) error
	// ConfirmClock tells the control plane that its clock is right. While the control plane finds
	// its clock implausible, it deletes no record as expired; at other times ConfirmClock does
	// nothing. It returns CodeConflict if r.Time does not match the clock of the replica that
	// receives the request, or the clock of a running replica that finds its own clock implausible.
	ConfirmClock(ctx context.Context, r ConfirmClockRequest) error
}

// A ConfirmClockRequest holds the reading of the control plane's clock that a person has seen and
// confirmed as correct.
type ConfirmClockRequest struct {
	Time time.Time `json:"time" doc:"The present time. It must be within five minutes of the control plane's."`
}

// ConfirmClockWarning is what an admin should know before ConfirmClock.
const ConfirmClockWarning = "the records that have expired by that time are deleted for good"

// The operations of RecoveryService.
var (
	OpRecovery = &Operation{
		Route: "GET /v1/recovery", Actions: []Action{ActRecoveryRead},
		ID: "get-recovery", Summary: "Get the state of recovery mode, the lost changes and the held nodes",
	}
	OpResumeFromRecovery = &Operation{
		Route: "POST /v1/recovery/resume", Actions: []Action{ActRecover}, DryRun: true,
		ID: "resume-from-recovery", Summary: "End recovery mode",
		Retry:   RetryNever,
		Timeout: LongTimeout,
	}
	OpAcceptRollback = &Operation{
		Route: "POST /v1/recovery/accept", Actions: []Action{ActRecover}, DryRun: true,
		ID: "accept-rollback", Summary: "Give held nodes the database's declarations",
		Retry:   RetryNever,
		Timeout: LongTimeout,
	}
	OpConfirmClock = &Operation{
		Route: "POST /v1/clock/confirm", Actions: []Action{ActRecover}, DryRun: true,
		ID: "confirm-clock", Summary: "Confirm a clock that the control plane finds implausible",
		Retry: RetryNever,
	}
)

// CheckpointHeader carries the newest checkpoint that an agent or booter has received, in
// unpadded URL-safe base64. A checkpoint is a signed position in the audit log, by which the control
// plane can notice that its database has lost entries. One that it did not sign is ignored.
const CheckpointHeader = "Muster-Checkpoint"

type checkpointKey struct{}

// WithCheckpoint returns a context in which a client calls the function get for each request, and
// sends the result in CheckpointHeader.
func WithCheckpoint(ctx context.Context, get func() string) context.Context {
	return context.WithValue(ctx, checkpointKey{}, get)
}

// CheckpointOf returns the checkpoint to send with a request, or "".
func CheckpointOf(ctx context.Context) string {
	if get, ok := ctx.Value(checkpointKey{}).(func() string); ok {
		return get()
	}
	return ""
}

// Problem types that accompany CodeUnavailable.
const (
	// TypeRecovery refuses a request because the control plane is in recovery mode.
	TypeRecovery = "urn:muster:problem:recovery"
	// TypeHeld refuses an agent's poll because the node has a newer declaration than the database;
	// see HeldNode.
	TypeHeld = "urn:muster:problem:held"
)

// HeldUncompared is the Problem.State of a TypeHeld problem if the control plane has not yet
// compared the node's declaration with its own. It asks the agent to call SetLinkDigests.
const HeldUncompared = "uncompared"

// MaxRecoveryItems limits the lost changes and the held nodes that a Recovery lists.
const MaxRecoveryItems = 1000

// A Recovery describes the most recent occasion on which the database went back in time. If that
// has never happened, all fields except Held and HeldTotal are zero.
type Recovery struct {
	Active bool      `json:"active"`
	Since  time.Time `json:"since,omitzero"`
	Cause  string    `json:"cause,omitempty"`
	// RestoredSeq and RestoredAt give the last audit entry that the database had.
	RestoredSeq int64     `json:"restored_seq,omitempty"`
	RestoredAt  time.Time `json:"restored_at,omitzero"`
	// LostSeq and LostAt give the sequence number and time of the newest audit entry that the
	// database is known to have lost. They come from a checkpoint; see CheckpointHeader.
	LostSeq int64     `json:"lost_seq,omitempty"`
	LostAt  time.Time `json:"lost_at,omitzero"`
	// LostChanges lists lost changes that replicas had recorded in their state directories, oldest
	// first. If there are more than MaxRecoveryItems, it has the newest changes, and every older
	// change that revoked access which muster has not revoked again.
	LostChanges []LostChange `json:"lost_changes" nullable:"false"`
	// RevocationsUnknown is set if no replica had recorded all the lost changes, as after a restore
	// to a new machine. Any access that an unrecorded change revoked is valid again.
	RevocationsUnknown bool       `json:"revocations_unknown,omitempty"`
	Held               []HeldNode `json:"held" nullable:"false"`
	HeldTotal          int        `json:"held_total"`
	// Unchecked counts the nodes that have not polled since the database went back.
	Unchecked int `json:"unchecked"`
}

// A LostChange is an audit entry that the database lost.
type LostChange struct {
	AuditEntry
	Revocation RevocationState `json:"revocation,omitempty" enum:"repeated,not_repeated" doc:"Absent if the change took no access away"`
	Note       string          `json:"note,omitempty" doc:"What was done, or what an admin must do"`
}

// A RevocationState says whether the access that a lost change took away was taken away again.
type RevocationState string

const (
	RevocationRepeated    RevocationState = "repeated"
	RevocationNotRepeated RevocationState = "not_repeated"
)

// Repeated returns text for display that says whether muster has again revoked the access that the
// lost change had revoked, followed by c.Note. It returns "no" for a change that revoked nothing.
func (c LostChange) Repeated() string {
	switch c.Revocation {
	case RevocationRepeated:
		return "yes: " + c.Note
	case RevocationNotRepeated:
		return "NO: " + c.Note
	}
	return "no"
}

// A HeldNode is a node whose agent may have a newer declaration than the database, as after a
// restore. It receives nothing until an admin accepts its rollback to the database's declaration.
type HeldNode struct {
	NodeID   string `json:"node_id"`
	Hostname string `json:"hostname,omitempty"`
	// AgentGeneration is the generation that the agent has, and Generation the database's.
	AgentGeneration int64 `json:"agent_generation"`
	Generation      int64 `json:"generation"`
	// Compared is false if the differences between the agent's declaration and the database's are
	// unknown, because the agent has not sent its DeclarationDigests yet.
	Compared bool `json:"compared"`
	// Remove, Change and Add list the resources (KIND:NAME) and template values (value:NAME)
	// that the rollback would remove, change and add on the node.
	Remove []string `json:"remove,omitempty"`
	Change []string `json:"change,omitempty"`
	Add    []string `json:"add,omitempty"`
	// Commands lists the commands that the restored database shows as pending. They may have been
	// carried out or canceled in the history that was lost.
	Commands []CommandKind `json:"commands,omitempty"`
	// ReportedGuests lists the guests that the node reports to have, and that the database places
	// on another node. Accepting the rollback assigns these guests to this node, with their
	// secrets, instead of removing them from it.
	ReportedGuests []string `json:"reported_guests,omitempty"`
}

// An AcceptRollbackRequest names the held nodes to release.
type AcceptRollbackRequest struct {
	Nodes []string `json:"nodes" minItems:"1" maxItems:"1000" doc:"Node IDs"`
	// Confirm names the modules whose data on those nodes may be left behind; see Impact.
	Confirm []string `json:"confirm,omitempty"`
}

// DeclarationDigests holds a hash of each part of the declaration that the agent of a HeldNode has,
// so that the control plane can tell how that declaration differs from the database's.
type DeclarationDigests struct {
	Digests map[string]string `json:"digests" doc:"By resource (KIND:NAME) and template value (value:NAME)"`
	// Data is nil if the agent is too old to say which data its declaration keeps.
	Data []resource.DeclaredData `json:"data,omitzero"`
}

// Warning tells an admin what to check before ending recovery mode. It is empty if muster has
// again revoked all access that the lost changes had revoked.
func (r Recovery) Warning() string {
	var warnings []string
	if r.RevocationsUnknown {
		warnings = append(warnings, "revocations are unknown, because no musterd replica's journal covers all that the database lost: "+
			"any key, password, role, node, grant, webhook, account or SSH key that was revoked after the database's last entry "+
			"may be valid again; check them before you resume")
	}
	pending := 0
	for _, c := range r.LostChanges {
		if c.Revocation == RevocationNotRepeated {
			pending++
		}
	}
	if pending > 0 {
		warnings = append(warnings, "muster could not repeat "+Count(pending, "lost revocation")+
			"; follow the steps in muster admin recovery show")
	}
	return strings.Join(warnings, "; ")
}

// RollbackImpact returns what would change if the given nodes went back to the database's
// declarations. It is based on what their agents have reported, because the planner does not know
// the declarations that the database lost.
func RollbackImpact(held ...HeldNode) (p ImpactPreview) {
	refs := func(names []string) (all []resource.Ref) {
		for _, name := range names {
			all = append(all, resource.Ref(name))
		}
		return all
	}
	for _, n := range held {
		p.Nodes = append(p.Nodes, NodeImpact{
			ID:      n.NodeID,
			Name:    cmp.Or(n.Hostname, n.NodeID),
			Removed: refs(n.Remove),
			Changed: refs(n.Change),
			Added:   refs(n.Add),
			Other:   n.otherEffects(),
		})
	}
	p.Unchecked = []string{"the availability of modules: the nodes change at once, outside the disruption budget"}
	return p
}

// Effects describes what accepting the node's rollback would do, one line each.
func (n HeldNode) Effects() (lines []string) {
	list := func(verb string, names []string) {
		for _, name := range names {
			lines = append(lines, verb+" "+name)
		}
	}
	list("remove", n.Remove)
	list("change", n.Change)
	list("add", n.Add)
	lines = append(lines, n.otherEffects()...)
	if len(lines) == 0 {
		return []string{"none"}
	}
	return lines
}

// otherEffects describes what accepting the node's rollback would do, apart from removing, changing
// and adding resources.
func (n HeldNode) otherEffects() (lines []string) {
	for _, name := range n.ReportedGuests {
		lines = append(lines, "keep the guest "+name+" and its resources instead; only this node's word says that it moved here")
	}
	if !n.Compared {
		lines = append(lines, fmt.Sprintf(
			"unknown changes: the agent has not described its generation %d, and the database has %d",
			n.AgentGeneration, n.Generation))
	}
	if n.AgentGeneration == 0 {
		lines = append(lines, "leave in place what the node was given after the backup, if its agent has lost its state; "+
			"first look on the machine for services, containers, guests and accounts that it no longer manages, and remove them")
	}
	for _, c := range n.Commands {
		lines = append(lines, "run the pending command "+string(c))
	}
	return lines
}
