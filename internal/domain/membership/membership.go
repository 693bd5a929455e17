// Package membership decides which nodes belong to which trust quorum, and when a quorum needs a
// new epoch. Package quorum has the protocol that carries out a change.
//
// A member stays in its quorum until its node leaves the fleet, whatever happens to its label or
// to the policy, because only that quorum has the keys of its disks.
package membership

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/quorum"
)

// minMembers is the smallest quorum that survives both the loss and the theft of a member.
const minMembers = 3

// MaxRejoins is how many times a node may rejoin with a new key without an operator. Each time
// costs one of the quorum's limited number of epochs.
const MaxRejoins = 5

// wholeFleet is the label value of every node if the policy has no label.
const wholeFleet = "fleet"

// LabelValue returns the value that selects a node's quorum, or "" if it lacks the label.
func LabelValue(p api.QuorumPolicy, labels map[string]string) string {
	if p.Label == "" {
		return wholeFleet
	}
	return labels[p.Label]
}

// NewName returns a quorum's name. The random suffix keeps a name from being reused, even if the
// database is restored.
func NewName(labelValue, suffix string) string {
	return strings.ReplaceAll(labelValue, "/", "_") + "-" + suffix
}

// LabelValueOf returns the label value from which a name was made, or "" if it is not a name.
func LabelValueOf(name string) string {
	i := strings.LastIndex(name, "-")
	if i < 1 || len(name) > 128 || !api.Printable(name) {
		return ""
	}
	return name[:i]
}

// A Record is the stored state of a quorum.
type Record struct {
	Group      quorum.Group     `json:"group"`
	LabelValue string           `json:"-"`
	Peers      []api.QuorumPeer `json:"peers,omitempty"`
	Closed     bool             `json:"-"`
	// Restored is set from a restore of the database until the next proposal.
	Restored bool `json:"-"`

	// Machines has the UUID of the machine on which each committed member joined. Successors has the
	// new member of each one that was revoked because other hardware took over its node.
	Machines   map[quorum.MemberID]string          `json:"machines,omitempty"`
	Successors map[quorum.MemberID]quorum.MemberID `json:"successors,omitempty"`

	// Rotate asks for a new epoch with this recovery key. A key is never changed merely because the
	// policy has another, since a restored policy may name one that was withdrawn.
	Rotate string `json:"rotate,omitempty"`
	// Failures counts the aborted epochs since the last commit. LastAbort is the latest reason.
	Failures  int       `json:"failures,omitempty"`
	LastAbort string    `json:"last_abort,omitempty"`
	RetryAt   time.Time `json:"retry_at,omitzero"`
	// Waiting says why a change that is needed has not been committed.
	Waiting string `json:"waiting,omitempty"`
}

// A Report is a validated api.QuorumReport.
type Report struct {
	Member    quorum.MemberID  `json:"member"`
	Addresses []string         `json:"addresses,omitempty"`
	Quorum    string           `json:"quorum,omitempty"`
	State     quorum.Report    `json:"state"`
	Error     string           `json:"error,omitempty"`
	Disks     []api.QuorumDisk `json:"disks,omitempty"`
}

// Claim returns the quorum of which the member says it has seen a certificate, or "". A claim
// only gets the node a request for that certificate, and never makes it a member.
func (r *Report) Claim() string {
	if r == nil || r.State.Committed == 0 {
		return ""
	}
	return r.Quorum
}

// A Standing is a node's relation to its quorum. The values are stored.
type Standing string

// The standings, in the order in which a node passes through them.
const (
	Candidate Standing = ""
	Proposed  Standing = "proposed" // in the pending epoch only
	Member    Standing = "member"
	Leaving   Standing = "leaving" // in the committed epoch, but not in the pending one
	Left      Standing = "left"
)

// BlocksRemoval reports whether the quorum must change before the node can be decommissioned.
func (s Standing) BlocksRemoval() bool { return s == Proposed || s == Member || s == Leaving }

// A Node is a node that is assigned to a quorum, or needs to be.
type Node struct {
	api.Node
	Standing Standing
	Report   *Report // nil if it has not reported since the database was restored
	// HasEncryptedDisks makes a node join even if the policy has been switched off.
	HasEncryptedDisks bool
	// ReadyToLeave is set if only the quorum delays the node's graceful removal.
	ReadyToLeave bool
}

// IsGone reports whether the node has left the fleet.
func (n *Node) IsGone() bool {
	return n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned
}

// IsCovered reports whether the node should join a quorum.
func (n *Node) IsCovered(p api.QuorumPolicy) bool {
	return (p.Enabled || n.HasEncryptedDisks) && !n.IsGone() && n.Policy != api.PolicyGracefulRemove
}

func (n *Node) isConnected() bool {
	return n.Report != nil && n.Link != nil && n.Link.Linked && n.Held == ""
}

// Conflict describes what the node has reported, and g contradicts, or returns "". g is zero
// if the node is assigned to no quorum.
func (n *Node) Conflict(g quorum.Group) string {
	if n.Report == nil || n.IsGone() {
		return ""
	}
	const ignored = "; it has sent no valid certificate for that, so its claim is ignored"
	switch r := n.Report; {
	case r.Claim() != "" && r.Quorum != g.Quorum:
		return strings.TrimSuffix(fmt.Sprintf("it claims to follow quorum %s%s; %s", r.Quorum, ignored, r.Error), "; ")
	case r.Quorum == g.Quorum && max(r.State.Committed, r.State.LastEpoch) > max(g.LastEpoch, g.Reserved):
		return fmt.Sprintf("it claims to know of epoch %d, which was never proposed%s", max(r.State.Committed, r.State.LastEpoch), ignored)
	}
	return ""
}

// UnassignedReason returns why a covered node is assigned to no quorum.
func UnassignedReason(p api.QuorumPolicy, n *api.Node, full func(labelValue string) bool) string {
	switch value := LabelValue(p, n.Labels); {
	case value == "":
		return fmt.Sprintf("it has no label %s; run muster machine label %s %[1]s=VALUE", p.Label, n.ID)
	case full(value) && p.Label == "":
		return fmt.Sprintf("the quorum has its limit of %d members; group the nodes with muster disk encryption enable --label", quorum.MaxMembers)
	case full(value):
		return fmt.Sprintf("the quorum for %s=%s has its limit of %d members; give the node another value", p.Label, value, quorum.MaxMembers)
	}
	return "its agent has not announced its member key, or the certificate of its quorum, yet"
}

// A Quorum is a record with its nodes.
type Quorum struct {
	Record
	Nodes []Node // sorted by ID
}

// Name returns the quorum's name.
func (q *Quorum) Name() string { return q.Group.Quorum }

// Node returns the assigned node with an ID, or nil.
func (q *Quorum) Node(id string) *Node {
	i, found := slices.BinarySearchFunc(q.Nodes, id, func(n Node, id string) int { return strings.Compare(n.ID, id) })
	if !found {
		return nil
	}
	return &q.Nodes[i]
}

// Committed returns the members of the committed epoch, including revoked ones.
func (q *Quorum) Committed() []quorum.MemberID {
	if q.Group.Committed == nil {
		return nil
	}
	return q.Group.Committed.Members
}

func (q *Quorum) proposed() []quorum.MemberID {
	if q.Group.Pending == nil {
		return nil
	}
	return q.Group.Pending.Members
}

func hasNode(ids []quorum.MemberID, node string) bool {
	return slices.ContainsFunc(ids, func(id quorum.MemberID) bool { return id.Node() == node })
}

// mayRejoin reports whether a member's node can replace its key.
func (q *Quorum) mayRejoin(n *Node) bool {
	replaced := slices.DeleteFunc(slices.Clone(q.Group.Removed), func(id quorum.MemberID) bool { return id.Node() != n.ID })
	return len(replaced) < MaxRejoins || q.Rotate != ""
}

// StrandedBy returns the nodes whose encrypted disks would need the recovery key once a node is gone,
// because fewer than K shares would remain anywhere.
func (q *Quorum) StrandedBy(nodeID string) (names []string) {
	c := q.Group.Committed
	if q.Closed || c == nil {
		return nil
	}
	remaining, held := 0, false
	for _, id := range c.Members {
		n := q.Node(id.Node())
		holds := !q.Group.Revoked.Has(id) && (n == nil || n.Report == nil || n.Report.Member == id)
		switch {
		case id.Node() == nodeID:
			held = holds
			continue
		case n != nil && n.IsGone():
			continue
		case n == nil || n.HasEncryptedDisks:
			names = append(names, q.name(id))
		}
		if holds {
			remaining++
		}
	}
	if !held || remaining >= c.Threshold {
		return nil
	}
	slices.Sort(names)
	return names
}

// IsFull reports whether no further node can be assigned.
func (q *Quorum) IsFull() bool {
	count := 0
	for i := range q.Nodes {
		n := &q.Nodes[i]
		onlyClaims := n.Standing == Candidate && n.Report.Claim() != ""
		if !n.IsGone() && n.Standing != Left && !onlyClaims {
			count++
		}
	}
	return count >= quorum.MaxMembers
}

// Reports returns the reports of the connected nodes.
func (q *Quorum) Reports() quorum.Reports {
	all := quorum.Reports{}
	for i := range q.Nodes {
		if n := &q.Nodes[i]; n.isConnected() {
			var state quorum.Report
			if n.Report.Quorum == q.Name() {
				state = q.withoutUnsignedEpochs(n.Report.Member, n.Report.State)
			}
			all[n.Report.Member] = state
		}
	}
	return all
}

// withoutUnsignedEpochs drops the epoch numbers of r that the record contradicts. They can be true only
// after a restore. Any node could otherwise cancel every pending epoch, and block every proposal.
func (q *Quorum) withoutUnsignedEpochs(id quorum.MemberID, r quorum.Report) quorum.Report {
	isOutsider := q.Group.Committed != nil && !q.Group.Committed.Has(id)
	if !q.Restored || isOutsider {
		r.LastEpoch = 0
	}
	if !q.Restored && r.Committed > q.committedEpoch() {
		r.Committed, r.HasShare = q.committedEpoch(), false
	}
	return r
}

func (q *Quorum) committedEpoch() quorum.Epoch {
	if q.Group.Committed == nil {
		return 0
	}
	return q.Group.Committed.Epoch
}

// Instructs reports whether a node gets the quorum's instruction. A candidate does not, so that a
// corrected label can still move it to another quorum.
func (q *Quorum) Instructs(n *Node) bool {
	return n.Standing != Candidate || n.Report.Claim() == q.Name()
}

// Releases reports whether a node should no longer be assigned to the quorum.
func (q *Quorum) Releases(p api.QuorumPolicy, n *Node) bool {
	if q.Instructs(n) {
		return false
	}
	return q.Closed || n.Report.Claim() != "" || !n.IsCovered(p) || LabelValue(p, n.Labels) != q.LabelValue
}

// IsSettled reports whether only a report or an operator can make the next Step change anything.
// Otherwise time, a connection or the progress of a removal can.
func (q *Quorum) IsSettled() bool {
	return q.Closed || q.Waiting == "" && len(q.Group.Retiring) == 0 && !slices.ContainsFunc(q.Nodes, func(n Node) bool {
		return !n.IsGone() && n.Standing != Left && (n.Standing != Member || n.Policy == api.PolicyGracefulRemove || n.Report != nil && !slices.Contains(q.Committed(), n.Report.Member))
	})
}

// name returns a member's display name.
func (q *Quorum) name(id quorum.MemberID) string {
	if n := q.Node(id.Node()); n != nil {
		return cmp.Or(n.Hostname, n.Serial, n.ID)
	}
	return id.Node()
}

func (q *Quorum) names(ids []quorum.MemberID) []string {
	all := make([]string, len(ids))
	for i, id := range ids {
		all[i] = q.name(id)
	}
	slices.Sort(all)
	return all
}

// titles names members in a message.
func (q *Quorum) titles(ids ...quorum.MemberID) string {
	all := make([]string, len(ids))
	for i, id := range ids {
		all[i] = api.NodeTitle(id.Node(), q.name(id), "")
	}
	slices.Sort(all)
	return api.JoinList(all)
}

// withNames replaces the member IDs in a message of package quorum.
func (q *Quorum) withNames(text string, ids []quorum.MemberID) string {
	for _, id := range ids {
		text = strings.ReplaceAll(text, string(id), q.titles(id))
	}
	return text
}
