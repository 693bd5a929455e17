package api

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"time"
)

// QuorumService manages the trust quorums. A trust quorum is a group of nodes that share a secret,
// from which they derive the keys of their encrypted disks. An epoch is one version of that secret and
// of the group's membership. Where a method takes a quorum's name, it also accepts the quorum's
// LabelValue if no other quorum has that value.
type QuorumService interface {
	// QuorumStatus returns the policy and the quorums.
	QuorumStatus(ctx context.Context, f QuorumFilter) (QuorumStatus, error)
	// SetQuorumPolicy changes the settings that c names, and keeps the others.
	SetQuorumPolicy(ctx context.Context, c QuorumPolicyChange) (QuorumPolicy, error)
	// RotateQuorum proposes an epoch with a new secret and the policy's recovery key. It returns
	// CodeConflict if the proposed epoch would be unable to take effect (to commit).
	RotateQuorum(ctx context.Context, name string, r RotateQuorumRequest) (Quorum, error)
	// AbortQuorumEpoch gives up an epoch that is proposed but not committed, and delays the control
	// plane's next automatic proposal.
	AbortQuorumEpoch(ctx context.Context, name string, r AbortEpochRequest) (Quorum, error)
	// QuorumCertificate returns the certificate of the committed epoch. With the private
	// recovery key, it yields the key of every disk of the quorum.
	QuorumCertificate(ctx context.Context, name string) (QuorumCertificate, error)
}

// The operations of QuorumService.
var (
	OpQuorumStatus = &Operation{
		Route: "GET /v1/quorums", Actions: []Action{ActNodeRead},
		ID: "get-quorum-status", Summary: "Get the quorum policy, the trust quorums and their members",
	}
	OpSetQuorumPolicy = &Operation{
		Route: "PATCH /v1/quorum-policy", Actions: []Action{ActQuorumManage}, DryRun: true,
		ID: "set-quorum-policy", Summary: "Change settings of the quorum policy",
	}
	OpRotateQuorum = &Operation{
		Route: "POST /v1/quorums/{name}/rotate", Actions: []Action{ActQuorumManage}, DryRun: true,
		ID: "rotate-quorum", Summary: "Propose an epoch with a new secret",
		Params: Params{"name": quorumNameParam},
	}
	OpAbortQuorumEpoch = &Operation{
		Route: "POST /v1/quorums/{name}/abort", Actions: []Action{ActQuorumManage}, DryRun: true,
		ID: "abort-quorum-epoch", Summary: "Abort an unfinished epoch",
		Params: Params{"name": quorumNameParam},
	}
	OpQuorumCertificate = &Operation{
		Route: "GET /v1/quorums/{name}/certificate", Actions: []Action{ActQuorumManage},
		ID: "get-quorum-certificate", Summary: "Get the certificate that the recovery key opens",
		Params: Params{"name": quorumNameParam},
	}
)

const quorumNameParam = `path:"name" maxLength:"256"`

// A QuorumPolicy determines whether nodes form quorums and encrypt the disks that they adopt.
type QuorumPolicy struct {
	// Enabled turns the policy on for every node. Clearing it leaves existing quorums and encrypted
	// disks as they are.
	Enabled bool `json:"enabled"`
	// RecoveryKey is the public key (an age recipient) of the recovery key. The private key is kept
	// offline.
	RecoveryKey string `json:"recovery_key,omitempty"`
	// Label is the name of a node label. The nodes with the same value of that label form one
	// quorum. If Label is empty, all nodes form one quorum.
	Label string `json:"label,omitempty"`
	// AllowStandalone accepts quorums of one or two nodes. In such a quorum, each node can unlock
	// its disks alone.
	AllowStandalone bool `json:"allow_standalone"`
}

// IsPrivateRecoveryKey reports whether text contains a private age key, which must stay offline.
func IsPrivateRecoveryKey(text string) bool {
	return strings.Contains(strings.ToUpper(text), "AGE-SECRET-KEY-")
}

// A QuorumPolicyChange changes the settings that are not nil.
type QuorumPolicyChange struct {
	Enabled         *bool   `json:"enabled,omitempty"`
	RecoveryKey     *string `json:"recovery_key,omitempty" maxLength:"4096"`
	Label           *string `json:"label,omitempty" maxLength:"256"`
	AllowStandalone *bool   `json:"allow_standalone,omitempty"`
}

// Apply returns p with c applied.
func (c QuorumPolicyChange) Apply(p QuorumPolicy) QuorumPolicy {
	if c.Enabled != nil {
		p.Enabled = *c.Enabled
	}
	if c.RecoveryKey != nil {
		p.RecoveryKey = *c.RecoveryKey
	}
	if c.Label != nil {
		p.Label = *c.Label
	}
	if c.AllowStandalone != nil {
		p.AllowStandalone = *c.AllowStandalone
	}
	return p
}

// A QuorumFilter selects the contents of a QuorumStatus.
type QuorumFilter struct {
	Name string `query:"name" maxLength:"256" doc:"Name or label value of one quorum, which may be closed"`
}

// MaxQuorumWaiting limits QuorumStatus.Waiting.
const MaxQuorumWaiting = 50

// A QuorumStatus holds the quorum policy, the quorums, and the nodes that are waiting to join one.
type QuorumStatus struct {
	Policy  QuorumPolicy `json:"policy"`
	Quorums []Quorum     `json:"quorums"` // sorted by name, without the closed ones
	// WaitingTotal counts the nodes that need a quorum and are not assigned to one. Waiting lists
	// up to MaxQuorumWaiting of them.
	Waiting      []QuorumMember `json:"waiting,omitempty"`
	WaitingTotal int            `json:"waiting_total,omitempty"`
}

// A Quorum is a group of nodes that share a secret. Any Threshold of its members together can
// reconstruct the secret, and so unlock their disks.
type Quorum struct {
	Name       string `json:"name"`
	LabelValue string `json:"label_value"` // the value of QuorumPolicy.Label on the nodes that join this quorum
	// Closed is set once all its members have left the fleet.
	Closed    bool   `json:"closed,omitempty"`
	Epoch     uint64 `json:"epoch"` // 0 until the quorum has formed
	Threshold int    `json:"threshold"`
	Size      int    `json:"size"` // number of members in Epoch
	// Margin is how many more members may fail before the quorum falls below Threshold. If it is
	// negative, a member that restarts stays locked. It has no meaning if Threshold is 1 or less,
	// because each member then unlocks itself.
	Margin  int           `json:"margin"`
	Pending *PendingEpoch `json:"pending,omitempty"`
	// Changing is set while a new epoch is needed or being prepared.
	Changing bool `json:"changing,omitempty"`
	// Retiring lists the replaced epochs whose secret could still be reconstructed, because enough
	// of their shares may remain on members.
	Retiring    []uint64       `json:"retiring,omitempty"`
	RecoveryKey string         `json:"recovery_key,omitempty"` // the public key to which Epoch's secret is encrypted for recovery
	Members     []QuorumMember `json:"members"`                // includes the nodes that are joining
	// Next says what the quorum is waiting for, or what an operator should do.
	Next string `json:"next,omitempty"`
}

// HasMargin reports whether Margin is worth showing: the quorum is not closed, and its members need
// each other to unlock their disks.
func (q *Quorum) HasMargin() bool { return q.Threshold > 1 && !q.Closed }

// LockedDisks counts the members' encrypted disks that the quorum has yet to unlock.
func (q *Quorum) LockedDisks() (n int) {
	for _, m := range q.Members {
		n += len(m.Locked)
	}
	return n
}

// DescribeEpoch describes the committed epoch and any pending one, as in "3, preparing 4".
func (q *Quorum) DescribeEpoch() string {
	text := fmt.Sprint(q.Epoch)
	if q.Epoch == 0 {
		text = "none"
	}
	if q.Closed {
		text += ", closed"
	} else if q.Pending != nil {
		text += fmt.Sprintf(", preparing %d", q.Pending.Epoch)
	}
	return text
}

// DescribeThreshold returns how many members it takes to unlock, or "" if the quorum has not formed.
func (q *Quorum) DescribeThreshold() string {
	switch q.Threshold {
	case 0:
		return ""
	case 1:
		return fmt.Sprintf("1 of %d (standalone)", q.Size)
	}
	return fmt.Sprintf("%d of %d", q.Threshold, q.Size)
}

// DescribeDisks says how many of the quorum's disks are locked, not rekeyed or unencrypted, as in
// "2 locked; 1 unencrypted".
func (q *Quorum) DescribeDisks() string {
	var all QuorumMember
	for _, m := range q.Members {
		all.Locked = append(all.Locked, m.Locked...)
		all.NotRekeyed = append(all.NotRekeyed, m.NotRekeyed...)
		all.Unencrypted = append(all.Unencrypted, m.Unencrypted...)
	}
	return all.describeDisks(func(state string, disks []string) string { return fmt.Sprintf("%d %s", len(disks), state) })
}

// DescribeDisks names the disks that are locked, not rekeyed or unencrypted.
func (m *QuorumMember) DescribeDisks() string {
	return m.describeDisks(func(state string, disks []string) string { return state + ": " + strings.Join(disks, ", ") })
}

// describeDisks calls format for each of m's lists of disks that is not empty, and joins the
// results with semicolons.
func (m *QuorumMember) describeDisks(format func(state string, disks []string) string) string {
	var parts []string
	add := func(state string, disks []string) {
		if len(disks) > 0 {
			parts = append(parts, format(state, disks))
		}
	}
	add("locked", m.Locked)
	add("not rekeyed", m.NotRekeyed)
	add("unencrypted", m.Unencrypted)
	return strings.Join(parts, "; ")
}

// A PendingEpoch is a proposed new secret and membership of a quorum, which has been neither committed
// nor aborted yet.
type PendingEpoch struct {
	Epoch     uint64    `json:"epoch"`
	Size      int       `json:"size"`
	Threshold int       `json:"threshold"`
	Deadline  time.Time `json:"deadline"` // when the epoch is aborted unless it has been committed
}

// A QuorumMember is a node's part in a quorum.
type QuorumMember struct {
	NodeID string      `json:"node_id"`
	Node   string      `json:"node"` // the node's name, for display
	Quorum string      `json:"quorum,omitempty"`
	State  MemberState `json:"state"`
	Detail string      `json:"detail,omitempty"`
	// Locked names the disks that wait for the quorum to unlock them. NotRekeyed names the disks
	// that still open with the key of an older epoch. Unencrypted names the disks that were adopted
	// while the quorum policy was not enabled.
	Locked      []string `json:"locked_disks,omitempty"`
	NotRekeyed  []string `json:"not_rekeyed_disks,omitempty"`
	Unencrypted []string `json:"unencrypted_disks,omitempty"`
}

// MemberState is what a node contributes to its quorum.
type MemberState string

// The states of a member. Only locked and unlocked members count as working in Quorum.Margin.
const (
	MemberJoining      MemberState = "joining" // not in the committed epoch yet
	MemberUnlocked     MemberState = "unlocked"
	MemberLocked       MemberState = "locked"      // has its share of the secret, and waits for its peers' shares
	MemberCatchingUp   MemberState = "catching-up" // lacks its share of the committed epoch's secret
	MemberDisconnected MemberState = "disconnected"
	MemberRevoked      MemberState = "revoked" // expunged, and listed until the next epoch commits
	MemberRemoved      MemberState = "removed" // has left the quorum, but not the fleet yet
)

// A RotateQuorumRequest has the options of a new epoch.
type RotateQuorumRequest struct {
	// Force commits the epoch as soon as Threshold members have saved their shares of the new secret.
	// Normally half of the other members must have saved theirs too. Force also allows removing
	// members so that only two remain.
	Force bool `json:"force,omitempty"`
	// Revoke lists the node IDs of members to revoke. It is for nodes that cannot be expunged,
	// because the database lost them when it was restored.
	Revoke []string `json:"revoke,omitempty" maxItems:"32"`
}

// An AbortEpochRequest names the epoch to abort, so that a delayed request cannot abort a later
// epoch.
type AbortEpochRequest struct {
	Epoch uint64 `json:"epoch"`
}

// A QuorumCertificate is the certificate of a quorum's committed epoch. It holds only hashes and
// encrypted secrets. The private recovery key decrypts those secrets.
type QuorumCertificate struct {
	Quorum      string          `json:"quorum"`
	Epoch       uint64          `json:"epoch"`
	Certificate json.RawMessage `json:"certificate"`
}
