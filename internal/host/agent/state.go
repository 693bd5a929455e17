package agent

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// PersistedState is the agent's record of what the control plane has sent. It is saved
// before anything is applied, and a restarted agent relies on nothing else.
type PersistedState struct {
	// Node is the node that this state was sent to. It is not valid for any other node.
	Node string `json:"node,omitempty"`
	// Newest is the generation of the newest accepted declaration, and Digest is the
	// hash of its content.
	Newest int64  `json:"newest"`
	Digest string `json:"digest,omitempty"`
	// Capability is the value of api.Capability in the version of the agent that accepted the
	// declaration. That version may have ignored fields that a later one understands.
	Capability int `json:"capability,omitempty"`
	// Declaration is the declaration in effect. It is the newest one, except that the parts listed in
	// Reverts have their earlier content, and the accounts, SSH keys and group memberships listed in
	// Withheld are left out.
	Declaration *resource.Declaration `json:"declaration,omitempty"`
	// Delivered is the newest declaration as it was sent, or nil if that is the same as Declaration.
	Delivered *resource.Declaration `json:"delivered,omitempty"`
	Reverts   []RevertedPart        `json:"reverts,omitempty"`
	// Revocations lists the accounts, SSH keys and group memberships that declarations have taken
	// away, oldest first. Withheld lists those that were removed from Declaration as a result.
	Revocations []resource.Revocation `json:"revocations,omitempty"`
	Withheld    []resource.Access     `json:"withheld,omitempty"`
	// PendingConfirm is set if the newest declaration requires confirmation. It is
	// cleared when the agent reaches the control plane after applying it.
	PendingConfirm *PendingConfirm `json:"trial,omitempty"`
	// Trials holds the changed parts that are still reverted if one of their workloads dies.
	Trials []PartTrial `json:"part_trials,omitempty"`
	// Retiring means that the agent must release all its resources and then delete its
	// identity.
	Retiring bool `json:"retiring,omitempty"`
	// CutOff is set to the reason once the agent has verified that this machine was
	// expunged. From then on nothing is applied and the fleet's workloads stay stopped.
	CutOff string `json:"cut_off,omitempty"`
	// MemberBoot is the ID of the last boot in which exclusive placements (those that must not run twice)
	// were allowed to start. After a reboot they wait for the control plane, but not after a mere restart
	// of the agent.
	MemberBoot string `json:"member_boot,omitempty"`
	// Paused is set while the node's configuration is paused.
	Paused *PausedState `json:"paused,omitempty"`
	// Departed lists the resources that are still to be removed because their placement has left the
	// node. A drain waits for that, so a pause does not keep them.
	Departed []resource.Ref `json:"departed,omitempty"`
	// KeyChanges says, by user name, how the declared SSH keys have changed since the last apply without a pause.
	KeyChanges map[string]KeyChange `json:"key_changes,omitempty"`
}

// A PendingConfirm tracks changes that are reverted unless the agent reaches the control plane
// after applying them.
type PendingConfirm struct {
	Before *resource.Declaration `json:"before,omitempty"` // nil if there was no previous declaration
	Within time.Duration         `json:"within"`           // the time allowed for reaching the control plane
	// Since is when the apply began or, once Applied is set, when it ended.
	Since   Moment `json:"since"`
	Applied bool   `json:"applied,omitempty"`
	Retry   bool   `json:"retry,omitempty"` // the change was reverted once before
}

// A Moment is a point in time that remains meaningful across a reboot, even if the wall
// clock is wrong afterward.
type Moment struct {
	Wall time.Time     `json:"wall"`
	Boot string        `json:"boot"` // the kernel's boot ID
	Up   time.Duration `json:"up"`   // time since boot, including suspend
}

// Remaining returns the time left to reach the control plane before the declaration is
// reverted. Within one boot it ignores the wall clock, which anyone can set. Across
// boots only the wall clock is available. If that clock has gone backwards, the result is
// still no more than t.Within.
func (t *PendingConfirm) Remaining(now Moment) time.Duration {
	if t.Since.Boot == now.Boot {
		return t.Within - (now.Up - t.Since.Up)
	}
	return t.Within - max(0, now.Wall.Sub(t.Since.Wall))
}

// retryDelay shortens the usual delay after a failed poll while a declaration awaits confirmation.
// elapsed is how long that poll took. The agent must retry often enough to notice a control plane that
// returns before the deadline. But if another poll of that length would outlast the deadline, the agent
// just waits for the deadline, so that a hanging request does not delay the revert.
func (t *PendingConfirm) retryDelay(now Moment, usual, elapsed time.Duration) time.Duration {
	remaining := t.Remaining(now)
	if remaining < elapsed+minHeartbeat {
		return max(remaining, 0)
	}
	// Wait at most half of the time that is left once another poll is allowed for.
	return min(usual, max((remaining-elapsed)/2, minHeartbeat))
}

// currentGeneration returns the generation to send when polling for a newer one. If an older agent
// version accepted the declaration, it may have dropped fields that it did not know. The result is then
// one lower, which makes the control plane send the declaration again.
func (h PersistedState) currentGeneration() int64 {
	if h.Capability < api.Capability && !h.Retiring {
		return max(0, h.Newest-1)
	}
	return h.Newest
}

// Accept returns the state after receiving declaration d from the control plane. It
// rejects what a healthy control plane never sends: an older generation, the same
// generation with different content, an invalid declaration, and resources that are
// allowed only in a declaration that is applied from a local file. A resource that this
// version of the agent cannot decode does not cause rejection.
func (h PersistedState) Accept(d resource.Declaration, now Moment) (PersistedState, error) {
	refuse := func(format string, args ...any) (PersistedState, error) {
		return h, fmt.Errorf("declaration %d rejected: %s", d.Generation, fmt.Sprintf(format, args...))
	}
	text, err := json.Marshal(d)
	if err != nil {
		return refuse("%v", err)
	}
	digest := resource.Hash(string(text))
	switch {
	case d.Generation < 1:
		return refuse("it has no generation")
	case d.Generation < h.Newest:
		return refuse("this machine already has the newer generation %d; "+
			"if the control plane was restored from a backup, see muster admin recovery show", h.Newest)
	case d.Generation == h.Newest && digest == h.Digest:
		h.Capability = api.Capability
		return h, nil
	case d.Generation == h.Newest && h.Capability >= api.Capability:
		return refuse("this machine has a different declaration with the same generation; " +
			"if the control plane was restored from a backup, declare again")
	case len(d.LocalOnly()) > 0:
		return refuse("it contains %s, which is not allowed in a declaration from the control plane", d.LocalOnly()[0])
	}
	if err := d.Validate(); err != nil {
		return refuse("%v", err)
	}

	next := PersistedState{
		Node:        h.Node,
		Newest:      d.Generation,
		Digest:      digest,
		Capability:  api.Capability,
		Declaration: &d,
		MemberBoot:  h.MemberBoot,
		Trials:      h.Trials,
		Paused:      h.Paused,
		Departed:    h.departedAfter(&d),
	}
	if h.Retiring {
		// Rotating a secret creates a new generation, which must not bring back a retiring node's resources.
		return next.Retired(), nil
	}
	// Carry over the reverts and the revocations of access that still apply, and derive the declaration
	// in effect from them and d.
	next.Reverts, next.Revocations = h.standingReverts(&d), h.revocationsAfter(&d)
	next = next.withDeclaration(&d, h.Declaration)
	next.KeyChanges = h.keyChangesAfter(next.Declaration)

	// Decide whether the changes are to be reverted unless the agent can reach the control plane after
	// applying them. That always holds for the second attempt at a change that was reverted before.
	before, retry := h.Declaration, h.isRetriedBy(&d)
	if pending := h.PendingConfirm; pending != nil && !pending.Applied {
		// The previous declaration is still being applied, so its changes have not been confirmed either.
		before, retry = pending.Before, retry || pending.Retry
	}
	within := confirmTimeout(next.Declaration, before)
	if retry {
		within = cmp.Or(within, resource.NetworkConfirm)
	}
	if within > 0 {
		next.PendingConfirm = &PendingConfirm{Before: before, Within: within, Since: now, Retry: retry}
		if len(next.unconfirmed()) == 0 {
			next.PendingConfirm = nil
		}
	}
	return next, nil
}

// Confirmed returns the state after the agent has reached the control plane.
func (h PersistedState) Confirmed() PersistedState {
	if h.PendingConfirm != nil && h.PendingConfirm.Applied {
		h.PendingConfirm = nil
	}
	h.CutOff = ""
	return h
}

// Retired returns the state of a machine that must release all its resources.
func (h PersistedState) Retired() PersistedState {
	h.Declaration = &resource.Declaration{Generation: h.Newest, Resources: []resource.Resource{}}
	h.PendingConfirm, h.Delivered, h.Reverts, h.Withheld = nil, nil, nil, nil
	h.Trials = nil
	h.Retiring = true
	return h
}

// Equal reports whether h and o are identical, in which case a save can be skipped.
func (h PersistedState) Equal(o PersistedState) bool {
	// After most polls both states point to the same declaration. It is by far their largest part, so
	// avoid encoding it.
	if h.Declaration == o.Declaration {
		h.Declaration, o.Declaration = nil, nil
	}
	a, errA := json.Marshal(h)
	b, errB := json.Marshal(o)
	return errA == nil && errB == nil && bytes.Equal(a, b)
}
