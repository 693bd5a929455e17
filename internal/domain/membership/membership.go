// Package membership decides which nodes belong to which trust quorum, and when a quorum needs a
// new epoch. A trust quorum is a group of nodes that each hold a share of the secret that unlocks their
// encrypted disks. An epoch is one version of that secret, with its list of members. Package quorum has
// the protocol that carries out a change.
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

// MaxRejoins is how many times a node may rejoin its quorum with a new member key before an operator has
// to allow it. Each time costs one of the quorum's limited number of epochs.
const MaxRejoins = 5

// wholeFleet stands in for every node's label value if the policy does not group nodes by a label, so
// that all nodes form one quorum.
const wholeFleet = "fleet"

// LabelValue returns a node's value for the label by which the policy p groups nodes into quorums, or ""
// if the node lacks that label.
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

// LabelValueOf returns the label value that NewName put into a quorum's name, or "" if name is malformed.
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
	// Restored is set from a restore of the database until the next epoch is proposed, or until the record
	// has caught up with the members' reports.
	Restored bool `json:"-"`

	// Machines has the UUID of the machine on which each committed member joined.
	Machines map[quorum.MemberID]string `json:"machines,omitempty"`
	// Successors maps a member that was revoked because other hardware took over its node to the node's
	// new member.
	Successors map[quorum.MemberID]quorum.MemberID `json:"successors,omitempty"`

	// Rotate, if set, is a recovery key, and requests a new epoch that uses it. The key never changes merely
	// because the policy names another, since a policy from a restored database may name a withdrawn key.
	Rotate string `json:"rotate,omitempty"`
	// Failures counts the aborted epochs since the last commit. LastAbort is the reason for the last abort.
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

// Claim returns the name of the quorum whose committed epoch the node says it follows, or "". r may be nil.
// Saying so never makes the node a member. It only makes the control plane ask the node for the signed
// certificate of that epoch.
func (r *Report) Claim() string {
	if r == nil || r.State.Committed == 0 {
		return ""
	}
	return r.Quorum
}

// A Standing is how far a node has come in joining or leaving its quorum. The values are stored in the
// database, and must not change.
type Standing string

// The standings, in the order in which a node passes through them.
const (
	Candidate Standing = ""
	Proposed  Standing = "proposed" // in the pending epoch only
	Member    Standing = "member"
	Leaving   Standing = "leaving" // in the committed epoch, but not in the pending epoch
	Left      Standing = "left"
)

// BlocksRemoval reports whether the quorum must change before the node can be decommissioned.
func (s Standing) BlocksRemoval() bool { return s == Proposed || s == Member || s == Leaving }

// A Node is a node that is assigned to a quorum, or needs to be.
type Node struct {
	api.Node
	Standing Standing
	Report   *Report // nil if the node has not reported since the database was restored
	// HasEncryptedDisks makes a node join even if the policy has been switched off.
	HasEncryptedDisks bool
	// ReadyToLeave is set if only the quorum delays the node's graceful removal.
	ReadyToLeave bool
}

// IsGone reports whether the node has left the fleet.
func (n *Node) IsGone() bool {
	return n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned
}

// IsCovered reports whether the node should be in a quorum under the policy p.
func (n *Node) IsCovered(p api.QuorumPolicy) bool {
	if n.IsGone() || n.Policy == api.PolicyGracefulRemove {
		return false
	}
	return p.Enabled || n.HasEncryptedDisks
}

// isConnected reports whether the node can take part in a change of its quorum: its agent is connected
// and has reported its member ID, and its declarations are not withheld after a restore of the database.
func (n *Node) isConnected() bool {
	isLinked := n.Link != nil && n.Link.Linked
	return isLinked && n.Report != nil && n.Held == ""
}

// Conflict describes how the node's report contradicts g, the stored state of its quorum. It returns ""
// if they agree. g is zero if the node is assigned to no quorum.
func (n *Node) Conflict(g quorum.Group) string {
	if n.Report == nil || n.IsGone() {
		return ""
	}
	const ignored = "; it has sent no valid certificate for that, so its claim is ignored"
	r := n.Report
	claimedEpoch := max(r.State.Committed, r.State.LastEpoch)
	switch {
	case r.Claim() != "" && r.Quorum != g.Quorum:
		return strings.TrimSuffix(fmt.Sprintf("it claims to follow quorum %s%s; %s", r.Quorum, ignored, r.Error), "; ")
	case r.Quorum == g.Quorum && claimedEpoch > max(g.LastEpoch, g.Reserved):
		return fmt.Sprintf("it claims to know of epoch %d, which was never proposed%s", claimedEpoch, ignored)
	}
	return ""
}

// UnassignedReason returns why a node that should join a quorum is not assigned to one. The function
// full reports whether the quorum for a label value has reached its limit of members.
func UnassignedReason(p api.QuorumPolicy, n *api.Node, full func(labelValue string) bool) string {
	switch value := LabelValue(p, n.Labels); {
	case value == "":
		return fmt.Sprintf("it has no label %s; run muster machine label %s %[1]s=VALUE", p.Label, n.ID)
	case full(value) && p.Label == "":
		return fmt.Sprintf("the quorum has its limit of %d members; "+
			"group the nodes with muster disk encryption enable --label", quorum.MaxMembers)
	case full(value):
		return fmt.Sprintf("the quorum for %s=%s has its limit of %d members; give the node another value",
			p.Label, value, quorum.MaxMembers)
	}
	return "its agent has not announced its member key, or the certificate of its quorum, yet"
}

// A Quorum is a quorum's stored Record together with the nodes that are assigned to it.
type Quorum struct {
	Record
	Nodes []Node // sorted by ID
}

// Name returns the quorum's name.
func (q *Quorum) Name() string { return q.Group.Quorum }

// Node returns the node with the given ID if it is assigned to q, and otherwise nil.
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

// mayRejoin reports whether a member's node may join the next epoch with a new member key. That is allowed
// MaxRejoins times, and after that only when an operator has requested a rotation.
func (q *Quorum) mayRejoin(n *Node) bool {
	replaced := slices.DeleteFunc(slices.Clone(q.Group.Removed), func(id quorum.MemberID) bool { return id.Node() != n.ID })
	return len(replaced) < MaxRejoins || q.Rotate != ""
}

// StrandedBy returns the names of the nodes whose encrypted disks could be opened only with the recovery
// key once the node with the given ID is gone, because too few shares of the quorum's secret would remain.
// The result is empty if enough shares remain, or if that node holds no share anyway.
func (q *Quorum) StrandedBy(nodeID string) (names []string) {
	c := q.Group.Committed
	if q.Closed || c == nil {
		return nil
	}
	remainingShares := 0
	losesShare := false
	for _, id := range c.Members {
		n := q.Node(id.Node())
		hasNewKey := n != nil && n.Report != nil && n.Report.Member != id // the node has lost its state
		holdsShare := !q.Group.Revoked.Has(id) && !hasNewKey
		switch {
		case id.Node() == nodeID:
			losesShare = holdsShare
			continue
		case n != nil && n.IsGone():
			continue
		case n == nil || n.HasEncryptedDisks:
			names = append(names, q.name(id))
		}
		if holdsShare {
			remainingShares++
		}
	}
	if !losesShare || remainingShares >= c.Threshold {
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
		// A node that merely claims to follow a quorum must not be able to take up a place.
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

// withoutUnsignedEpochs returns the given member's report r without the epoch numbers that are ahead of
// the stored record. Those numbers are not signed, and can be true only after the database was restored.
// If they were always believed, any node could cancel every pending epoch and block every proposal.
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

// Instructs reports whether the node is sent this quorum's quorum.Instruction. A node that has not been
// proposed as a member gets none, so that a corrected label can still move it to another quorum. The
// exception is a node that says that it already follows this quorum.
func (q *Quorum) Instructs(n *Node) bool {
	return n.Standing != Candidate || n.Report.Claim() == q.Name()
}

// Releases reports whether a node should no longer be assigned to the quorum.
func (q *Quorum) Releases(p api.QuorumPolicy, n *Node) bool {
	if q.Instructs(n) {
		return false
	}
	followsOtherQuorum := n.Report.Claim() != ""
	return q.Closed || followsOtherQuorum || !q.selects(p, n)
}

// selects reports whether the policy and the node's labels call for the node to be in this quorum.
func (q *Quorum) selects(p api.QuorumPolicy, n *Node) bool {
	return n.IsCovered(p) && LabelValue(p, n.Labels) == q.LabelValue
}

// IsSettled reports whether the quorum needs no further Step until a node reports or an operator acts.
// An unsettled quorum can also change when time passes, a node connects, or a node's removal progresses.
func (q *Quorum) IsSettled() bool {
	if q.Closed {
		return true
	}
	if q.Waiting != "" || len(q.Group.Retiring) > 0 {
		return false
	}
	for i := range q.Nodes {
		n := &q.Nodes[i]
		if n.IsGone() || n.Standing == Left {
			continue
		}
		hasNewKey := n.Report != nil && !slices.Contains(q.Committed(), n.Report.Member)
		if n.Standing != Member || n.Policy == api.PolicyGracefulRemove || hasNewKey {
			return false
		}
	}
	return true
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

// titles returns the members' nodes as a sorted list, for use in a message.
func (q *Quorum) titles(ids ...quorum.MemberID) string {
	all := make([]string, len(ids))
	for i, id := range ids {
		all[i] = api.NodeTitle(id.Node(), q.name(id), "")
	}
	slices.Sort(all)
	return api.JoinList(all)
}

// withNames replaces the given member IDs in text, a message from package quorum, with their nodes' titles.
func (q *Quorum) withNames(text string, ids []quorum.MemberID) string {
	for _, id := range ids {
		text = strings.ReplaceAll(text, string(id), q.titles(id))
	}
	return text
}
