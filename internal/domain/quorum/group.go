package quorum

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/internal/domain/clock"
)

// PrepareTimeout is how long an epoch may stay unfinished before it is aborted.
const PrepareTimeout = 2 * time.Minute

// An Instruction is the control plane's whole view of a quorum. Every member gets the same
// instruction, whenever the instruction changes and whenever the member connects.
type Instruction struct {
	Quorum    string          `json:"quorum"`
	Committed *Certificate    `json:"committed,omitempty"`
	Revoked   Revocations     `json:"revoked,omitempty"`
	Decided   Epoch           `json:"decided"` // the epochs after Committed, up to this number, are aborted
	Proposal  *SignedProposal `json:"proposal,omitempty"`
}

// A Report is a member's status. It contains no secret and no share.
type Report struct {
	Committed Epoch   `json:"committed"`
	HasShare  bool    `json:"has_share"` // the member has its share of epoch Committed
	Unlocked  Epoch   `json:"unlocked"`  // the epoch whose secret the member has reconstructed
	Expunged  bool    `json:"expunged,omitempty"`
	Prepared  Digest  `json:"prepared,omitzero"` // the digest of the unfinished epoch's Config, once the member has saved its share
	Dealt     *Config `json:"dealt,omitempty"`   // the unfinished epoch's Config in full; only that epoch's coordinator sends it
	Dealing   bool    `json:"dealing,omitempty"` // the coordinator can still send the shares

	// The remaining fields let [Group.Adopt] update a database that was restored from a backup.
	LastEpoch   Epoch        `json:"last_epoch,omitempty"`  // the highest epoch number that the member has seen
	Certificate *Certificate `json:"certificate,omitempty"` // set only if newer than the last instruction's certificate
	Revoked     Revocations  `json:"revoked,omitempty"`
}

// ProvesCommit reports whether r contains a valid certificate, which shows that the control plane has
// committed an epoch of the named quorum.
func (r Report) ProvesCommit(quorum string, verify Verifier) bool {
	return r.Certificate != nil && r.Certificate.verify(quorum, verify) == nil
}

// Reports holds the latest report of each node that is connected now.
type Reports map[MemberID]Report

// A Group is the control plane's record of a quorum. A new one needs only its name.
// Methods return the changed record, which the caller must store, by compare-and-swap,
// before anyone sees its Instruction. An epoch is committed at the moment when a record that has it in
// the field Committed is stored.
type Group struct {
	Quorum    string       `json:"quorum"`
	LastEpoch Epoch        `json:"last_epoch"`
	Reserved  Epoch        `json:"reserved,omitempty"`  // epochs up to this number may have been used before a restore
	Committed *Certificate `json:"committed,omitempty"` // the only authority on who is a member
	Revoked   Revocations  `json:"revoked,omitempty"`   // members of Committed that were expunged after its commit
	Pending   *Pending     `json:"pending,omitempty"`
	Retiring  []Retiring   `json:"retiring,omitempty"`
	Removed   []MemberID   `json:"removed,omitempty"`
}

// Pending is an epoch that is neither committed nor aborted.
type Pending struct {
	SignedProposal
	Required int       `json:"required"` // how many members must have saved their share before the commit
	Deadline time.Time `json:"deadline"`
}

// Retiring describes a replaced epoch of which enough shares may remain to reconstruct its secret. As
// long as Group.Retiring lists the epoch, a removed member may still be able to open its disks.
type Retiring struct {
	Epoch     Epoch      `json:"epoch"`
	Threshold int        `json:"threshold"`
	Holders   []MemberID `json:"holders"` // the epoch's members that have not reported a later epoch
}

// A Change asks for a new epoch. With the same members, it rotates the secret.
type Change struct {
	Members   []MemberID
	Recipient string // the public half of the recovery key; empty keeps the current key
	// AllowStandalone accepts one or two members, each of which can then unlock alone. Without it,
	// a quorum starts with at least three members, and if it shrinks to two, it takes both to unlock.
	AllowStandalone bool
	// AllowNoMargin commits the epoch as soon as just enough members to unlock it have saved their shares.
	// If one of them is lost before the other members catch up, only the recovery key can unlock the epoch.
	AllowNoMargin bool
}

// Threshold returns how many of n members it takes to reconstruct an epoch's secret: a majority, or one in a
// standalone quorum of two.
func Threshold(n int, allowStandalone bool) int {
	if n == 2 && allowStandalone {
		return 1
	}
	return n/2 + 1
}

// commitThreshold returns how many of n members must have saved their shares before an epoch commits: the
// k that it takes to unlock, plus half of the other members, rounded up, as a margin.
func commitThreshold(k, n int) int { return (k + n + 1) / 2 }

// Instruction returns what to send to present, proposed and removed members.
func (g Group) Instruction() Instruction {
	in := Instruction{Quorum: g.Quorum, Committed: g.Committed, Revoked: g.Revoked, Decided: g.LastEpoch}
	if g.Pending != nil {
		in.Proposal, in.Decided = &g.Pending.SignedProposal, g.Pending.Epoch-1
	}
	return in
}

// Propose starts the next epoch. After an error, it returns g unchanged.
func (g Group) Propose(change Change, reports Reports, now time.Time, sign Signer) (Group, error) {
	p, err := g.nextProposal(change, reports)
	if err != nil {
		return g, fmt.Errorf("cannot change quorum %s: %w", g.Quorum, err)
	}
	g.LastEpoch = p.Epoch
	g.Pending = &Pending{
		SignedProposal: SignedProposal{p, sign(p.statement())},
		Required:       commitThreshold(p.Threshold, len(p.Members)),
		Deadline:       now.Add(PrepareTimeout),
	}
	if change.AllowNoMargin {
		g.Pending.Required = p.Threshold
	}
	return g, nil
}

// nextProposal returns the proposal for a change, with its coordinator chosen. It returns an error if
// the change is not allowed, or if no member can coordinate it.
func (g Group) nextProposal(change Change, reports Reports) (Proposal, error) {
	members := slices.Compact(slices.Sorted(slices.Values(change.Members)))
	p := Proposal{
		Quorum:    g.Quorum,
		Epoch:     max(g.LastEpoch, g.Reserved) + 1,
		Previous:  g.Committed.epoch(),
		Members:   members,
		Threshold: Threshold(len(members), change.AllowStandalone),
		Recipient: change.Recipient,
	}
	if p.Recipient == "" && g.Committed != nil {
		p.Recipient = g.Committed.Recipient
	}

	isFirstEpoch := g.Committed == nil
	isTooSmall := len(members) == 1 || (len(members) == 2 && isFirstEpoch)
	switch {
	case g.Pending != nil:
		return p, fmt.Errorf("epoch %d is unfinished; wait for it or abort it", g.Pending.Epoch)
	case len(members) == 0:
		return p, errors.New("it needs at least one member")
	case isTooSmall && !change.AllowStandalone:
		return p, errors.New("with fewer than 3 members, a stolen machine can unlock its own disks; " +
			"add members or allow standalone mode")
	case !isFirstEpoch && !slices.ContainsFunc(members, g.Committed.Has):
		return p, errors.New("one present member must stay to pass on the older secrets; replace the members in two steps")
	}

	// The coordinator passes on the older secrets, so it must be a member that has unlocked the previous epoch.
	var candidates []MemberID
	for _, id := range members {
		r, connected := reports[id]
		mayCoordinate := isFirstEpoch || g.Committed.Has(id)
		switch {
		case slices.Contains(g.Removed, id):
			return p, fmt.Errorf("%s was removed from it; enroll the machine as a new node", id)
		case r.Committed > p.Previous:
			return p, fmt.Errorf("%s has committed epoch %d, and the control plane only epoch %d: %w",
				id, r.Committed, p.Previous, ErrConflict)
		case connected && r.Unlocked == p.Previous && mayCoordinate:
			candidates = append(candidates, id)
		}
	}
	if len(candidates) == 0 {
		return p, errors.New("no member that stays is connected and unlocked; " +
			"start more members, or unlock one with the recovery key")
	}
	// The candidates take turns, so that one faulty coordinator cannot make every attempt fail.
	p.Coordinator = candidates[p.Epoch%Epoch(len(candidates))]
	return p, p.validate()
}

// Abort gives up an unfinished epoch. A committed epoch cannot be aborted.
func (g Group) Abort(epoch Epoch) (Group, error) {
	if g.Pending == nil || g.Pending.Epoch != epoch {
		return g, fmt.Errorf("cannot abort epoch %d of quorum %s: it is not being prepared", epoch, g.Quorum)
	}
	g.Pending = nil
	return g, nil
}

// Revoke expunges a member at once: every peer that receives the revocation refuses the member,
// and the member itself deletes its share. Revoke aborts an unfinished epoch that lists the member, and
// no later epoch can list the member. The caller should then propose an epoch without the member.
// Revoking a member again changes nothing.
func (g Group) Revoke(id MemberID, sign Signer) Group {
	if slices.Contains(g.Removed, id) {
		return g
	}
	return g.revoke(Revocation{id, sign(revocationStatement(g.Quorum, id))})
}

func (g Group) revoke(r Revocation) Group {
	if g.Pending != nil && g.Pending.Has(r.Member) {
		g.Pending = nil
	}
	if g.Committed != nil && g.Committed.Has(r.Member) {
		g.Revoked = append(slices.Clip(g.Revoked), r)
	}
	return g.remove(r.Member)
}

func (g Group) remove(id MemberID) Group {
	if !slices.Contains(g.Removed, id) {
		g.Removed = append(slices.Clip(g.Removed), id)
	}
	return g
}

const (
	// restoreGap is how many epoch numbers Adopt skips after a restore. Numbers may have been used that only
	// disconnected members know of.
	restoreGap = 1000
	// maxReportedEpoch is the highest epoch number that Adopt accepts without a signature. Otherwise a lying
	// member could use up all numbers.
	maxReportedEpoch = 1 << 40
)

// Adopt updates a record that was restored from a backup with what the members know: a newer
// certificate, revocations, and epoch numbers that were used. It reports whether the record
// changed, which happens only after a restore. Call it before Decide and Propose. The reports must
// not be newer than the record, because ordinary progress would otherwise look like a restore.
func (g Group) Adopt(reports Reports, verify Verifier) (Group, bool) {
	ids := slices.Sorted(maps.Keys(reports))
	changed := false

	// Adopt any newer certificate, and find the highest epoch number that a member has seen.
	used := max(g.LastEpoch, g.Reserved)
	last := used
	for _, id := range ids {
		r := reports[id]
		if r.LastEpoch <= maxReportedEpoch {
			last = max(last, r.LastEpoch)
		}
		known := g.Committed.epoch()
		if c := r.Certificate; c.epoch() > known && c.Previous >= known && c.verify(g.Quorum, verify) == nil {
			g = g.replace(c)
			g.LastEpoch = max(g.LastEpoch, c.Epoch)
			last = max(last, c.Epoch)
			changed = true
		}
	}
	if changed || last > used {
		// Skip the used epoch numbers by setting Reserved. Raising LastEpoch instead would tell the members
		// that those epochs are aborted, although a certificate for one of them may yet turn up.
		g.Reserved = last + restoreGap
		g.Pending = nil
		changed = true
	}

	// Adopt the revocations that the record lacks.
	for _, id := range ids {
		for _, r := range reports[id].Revoked {
			isNew := g.Committed != nil && g.Committed.Has(r.Member) && !g.Revoked.Has(r.Member)
			if isNew && r.verify(g.Quorum, verify) == nil {
				g = g.revoke(r)
				changed = true
			}
		}
	}
	return g, changed
}

// An Outcome is what [Group.Decide] did with the pending epoch.
type Outcome string

// The outcomes.
const (
	Idle      Outcome = "idle"
	Waiting   Outcome = "waiting"
	Committed Outcome = "committed"
	Aborted   Outcome = "aborted"
)

// A Decision is an outcome with its reason, for the audit log and the status.
type Decision struct {
	Outcome Outcome
	Reason  string
}

// Decide commits or aborts the pending epoch when it is time, and updates Retiring.
// Call it when a report changes, and periodically.
func (g Group) Decide(reports Reports, now time.Time, sign Signer) (Group, Decision) {
	g.Retiring = updateRetiring(g.Retiring, reports)
	p := g.Pending
	if p == nil {
		return g, Decision{Outcome: Idle}
	}

	// Once the coordinator has created the shares of the proposed epoch, count the members that have
	// saved theirs.
	coordinator := reports[p.Coordinator]
	config := coordinator.Dealt
	reason := fmt.Sprintf("coordinator %s has not reported epoch %d", p.Coordinator, p.Epoch)
	if config != nil && config.validate() == nil && bytes.Equal(config.statement(), p.statement()) {
		digest := config.Digest()
		missing := slices.DeleteFunc(slices.Clone(p.Members), func(id MemberID) bool { return reports[id].Prepared == digest })
		prepared := len(p.Members) - len(missing)
		reason = fmt.Sprintf("%d/%d members have prepared epoch %d", prepared, len(p.Members), p.Epoch)
		if prepared >= p.Required {
			return g.replace(&Certificate{*config, sign(config.commitStatement())}), Decision{Committed, reason}
		}
		reason += fmt.Sprintf(", %d required; missing: %v", p.Required, missing)
		if !coordinator.Dealing {
			g.Pending = nil
			return g, Decision{Aborted, fmt.Sprintf("coordinator %s restarted: %s", p.Coordinator, reason)}
		}
	}

	// Wait until the deadline. A deadline more than PrepareTimeout away was set by a clock that was
	// ahead, and counts as passed.
	if now.Before(p.Deadline) && !clock.IsFuture(p.Deadline, now.Add(PrepareTimeout)) {
		return g, Decision{Waiting, reason}
	}
	g.Pending = nil
	return g, Decision{Aborted, "timed out: " + reason}
}

// replace makes c the committed epoch. The previous epoch is added to g.Retiring, and its members that
// c does not list are removed for good.
func (g Group) replace(c *Certificate) Group {
	if old := g.Committed; old != nil {
		g.Retiring = append(slices.Clip(g.Retiring), Retiring{old.Epoch, old.Threshold, old.Members})
		for _, id := range slices.DeleteFunc(slices.Clone(old.Members), c.Has) {
			g = g.remove(id)
		}
	}
	g.Committed = c
	g.Revoked = g.Revoked.within(&c.Config)
	g.Pending = nil
	return g
}

// updateRetiring removes from each retiring epoch the holders that report a later epoch, and so have deleted
// their old shares. It returns the epochs that still have enough holders to be unlocked.
func updateRetiring(epochs []Retiring, reports Reports) (remaining []Retiring) {
	for _, e := range epochs {
		e.Holders = slices.DeleteFunc(slices.Clone(e.Holders), func(id MemberID) bool { return reports[id].Committed > e.Epoch })
		if len(e.Holders) >= e.Threshold {
			remaining = append(remaining, e)
		}
	}
	return remaining
}

// A MemberState says what a member of the committed epoch contributes.
type MemberState string

// The states of a member. Locked and Unlocked members count as available in Status.Margin.
const (
	Revoked      MemberState = "revoked" // expunged, and listed until the next epoch commits
	Disconnected MemberState = "disconnected"
	CatchingUp   MemberState = "catching-up" // lacks its share
	Locked       MemberState = "locked"      // has its share, and waits for its peers' shares
	Unlocked     MemberState = "unlocked"
)

// Status summarizes a quorum for an operator.
type Status struct {
	Epoch      Epoch                    `json:"epoch"`
	Threshold  int                      `json:"threshold"`
	Standalone bool                     `json:"standalone"`
	Members    map[MemberID]MemberState `json:"members"`
	// Margin is how many more members may fail. If it is negative, a member that restarts
	// stays locked.
	Margin   int        `json:"margin"`
	Pending  Epoch      `json:"pending,omitempty"`
	Retiring []Retiring `json:"retiring,omitempty"`
}

// Status describes the committed epoch.
func (g Group) Status(reports Reports) Status {
	s := Status{Members: map[MemberID]MemberState{}, Retiring: g.Retiring}
	if g.Pending != nil {
		s.Pending = g.Pending.Epoch
	}
	c := g.Committed
	if c == nil {
		return s
	}
	s.Epoch = c.Epoch
	s.Threshold = c.Threshold
	s.Standalone = c.Threshold == 1
	available := 0
	for _, id := range c.Members {
		switch r, connected := reports[id]; {
		case g.Revoked.Has(id):
			s.Members[id] = Revoked
		case !connected:
			s.Members[id] = Disconnected
		case !g.holdsShare(r):
			s.Members[id] = CatchingUp
		case r.Unlocked != c.Epoch:
			s.Members[id] = Locked
			available++
		default:
			s.Members[id] = Unlocked
			available++
		}
	}
	s.Margin = available - c.Threshold
	return s
}

func (g Group) holdsShare(r Report) bool { return r.HasShare && r.Committed == g.Committed.Epoch }

// CheckDisruption returns an error if the given nodes must not be down at the same time, because too few
// members could remain to unlock a member that restarts. The list must include the nodes that the caller
// has already decided to stop. Locked members do not count as remaining: they may be unable to reach
// their peers, in which case a member that restarts would stay locked too.
func (g Group) CheckDisruption(down []MemberID, reports Reports) error {
	c := g.Committed
	affected := c != nil && slices.ContainsFunc(down, func(id MemberID) bool { return c.Has(id) && !g.Revoked.Has(id) })
	// A pending epoch can commit at any moment, with other members and another threshold.
	if p := g.Pending; p != nil && (affected || slices.ContainsFunc(down, p.Has)) {
		return fmt.Errorf("quorum %s is preparing epoch %d", g.Quorum, p.Epoch)
	}
	if !affected {
		return nil
	}
	remaining, note := 0, ""
	for _, id := range c.Members {
		switch {
		case !g.holdsShare(reports[id]) || g.Revoked.Has(id):
		case slices.Contains(down, id) && c.Threshold != 1: // a standalone member unlocks itself when it returns
		case reports[id].Unlocked == c.Epoch:
			remaining++
		default:
			note = "; locked members do not count"
		}
	}
	if remaining < c.Threshold {
		return fmt.Errorf("quorum %s would have %d/%d members available, and needs %d to unlock%s",
			g.Quorum, remaining, len(c.Members), c.Threshold, note)
	}
	return nil
}
