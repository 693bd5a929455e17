package store

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/membership"
)

// Versions of an assignment without an instruction. No response has QuorumVersionUnreported, so it
// always makes the agent report.
const (
	QuorumVersionUnreported = "unreported"
	QuorumVersionNone       = "none"
)

// QuorumVersionSQL is SQL for the version of the api.QuorumAssignment of node $1. It is empty if
// the node needs no quorum and has never reported.
const QuorumVersionSQL = `COALESCE((SELECT CASE WHEN m.report = '' THEN '` + QuorumVersionUnreported + `'
 ELSE COALESCE((SELECT q.version FROM quorums q WHERE q.name = m.quorum), '` + QuorumVersionNone + `') END FROM quorum_members m WHERE m.node_id = $1),
 (SELECT '` + QuorumVersionUnreported + `' FROM quorum_policy WHERE id = 1 AND enabled),
 (SELECT '` + QuorumVersionUnreported + `' FROM disks WHERE node_id = $1 AND encrypted AND NOT member AND state = 'in_service' LIMIT 1), '')`

// CanJoinQuorumSQL is the SQL condition that a row of nodes does not run SmartOS, where no agent
// could be a member or format a disk.
const CanJoinQuorumSQL = `COALESCE((SELECT y.document FROM sysinfos y WHERE y.server_uuid = nodes.server_uuid), '') NOT LIKE '%"System Type"%"SunOS"%'`

// AwaitsQuorumSQL is the SQL condition that a row of nodes must join a quorum before it serves.
const AwaitsQuorumSQL = `(EXISTS (SELECT 1 FROM quorum_policy p WHERE p.id = 1 AND p.enabled)
 AND NOT EXISTS (SELECT 1 FROM quorum_members m WHERE m.node_id = nodes.node_id AND m.standing = 'member') AND ` + CanJoinQuorumSQL + `)`

// HeldByQuorumSQL returns SQL for membership.Standing.BlocksRemoval of the node whose ID is in column.
func HeldByQuorumSQL(column string) string {
	return `EXISTS (SELECT 1 FROM quorum_members m WHERE m.node_id = ` + column + ` AND m.standing IN ('proposed', 'member', 'leaving'))`
}

// SelectQuorumNodes selects rows of nodes for FindQuorumNodes.
const SelectQuorumNodes = `SELECT COALESCE((SELECT m.standing FROM quorum_members m WHERE m.node_id = nodes.node_id), ''),
 COALESCE((SELECT m.report FROM quorum_members m WHERE m.node_id = nodes.node_id), ''), ` + HasEncryptedDisksSQL + `, ` + NodeColumns + ` FROM nodes`

// HasEncryptedDisksSQL is the SQL condition that a row of nodes has an encrypted disk.
const HasEncryptedDisksSQL = `EXISTS (SELECT 1 FROM disks d WHERE d.node_id = nodes.node_id AND d.encrypted AND NOT d.member AND d.state = 'in_service')`

var (
	getQuorumPolicyQuery = db.Define("quorum-policy/get", `SELECT enabled, recovery_key, label, allow_standalone FROM quorum_policy WHERE id = 1`)
	getQuorumQuery       = db.Define("quorums/get", `SELECT label_value, record, version, closed, restored, due, rev FROM quorums WHERE name = $1`)
	// OpenQuorumsQuery lists the name and the revision of each quorum that is not closed.
	OpenQuorumsQuery = db.Define("quorums/open", `SELECT name, rev FROM quorums WHERE NOT closed ORDER BY name`)
	touchQuorumQuery = db.Define("quorums/touch", `UPDATE quorums SET rev = rev + 1, due = TRUE WHERE name = (SELECT quorum FROM quorum_members WHERE node_id = $1)`)
	quorumNodesQuery = db.Define("quorum-members/of", SelectQuorumNodes+` WHERE node_id IN (SELECT node_id FROM quorum_members WHERE quorum = $1)`)
	quorumNodeQuery  = db.Define("quorum-members/node", SelectQuorumNodes+` WHERE node_id = $1`)
	standingQuery    = db.Define("quorum-members/standing", `SELECT quorum, standing FROM quorum_members WHERE node_id = $1`)
	awaitsJoinQuery  = db.Define("quorum-members/awaited", `SELECT 1 FROM nodes WHERE node_id = $1 AND `+AwaitsQuorumSQL)
	// AnyDrainingMemberQuery finds a drain that needs the planner's consent even if there are no modules.
	AnyDrainingMemberQuery = db.Define("quorum-members/draining", `
SELECT 1 FROM quorum_members m WHERE m.standing = 'member' AND (SELECT n.policy FROM nodes n WHERE n.node_id = m.node_id) = 'quiesce' LIMIT 1`)

	restoreQuorumsQuery = db.Define("quorums/restore", `UPDATE quorums SET restored = TRUE, due = TRUE, rev = rev + 1`)
	clearReportsQuery   = db.Define("quorum-members/restore", `UPDATE quorum_members SET report = ''`)
)

// QuorumPolicySubject returns the audit subject of the policy.
func QuorumPolicySubject() string { return "quorum-policy/fleet" }

// QuorumSubject returns the audit subject of a quorum.
func QuorumSubject(name string) string { return "quorum/" + name }

// FindQuorumPolicy returns the policy, which is off by default.
func FindQuorumPolicy(from db.Querier) (p api.QuorumPolicy, err error) {
	_, err = from.Get(getQuorumPolicyQuery, nil, &p.Enabled, &p.RecoveryKey, &p.Label, &p.AllowStandalone)
	return p, err
}

// A Quorum is a row of the quorums table with its nodes.
type Quorum struct {
	membership.Quorum
	Text    string // the stored JSON of its Record
	Version string
	Due     bool
	Rev     int64
}

// FindQuorumRecord returns a quorum without its nodes, or nil.
func FindQuorumRecord(from db.Querier, name string) (*Quorum, error) {
	q := new(Quorum)
	if found, err := from.Get(getQuorumQuery, []any{name}, &q.LabelValue, &q.Text, &q.Version, &q.Closed, &q.Restored, &q.Due, &q.Rev); err != nil || !found {
		return nil, err
	}
	if err := json.Unmarshal([]byte(q.Text), &q.Record); err != nil {
		return nil, fmt.Errorf("quorum %s: %w", name, err)
	}
	return q, nil
}

// FindQuorum returns a quorum, or nil. Its nodes have no Link; see LinkNodes.
func FindQuorum(from db.Querier, name string) (*Quorum, error) {
	q, err := FindQuorumRecord(from, name)
	if q == nil {
		return nil, err
	}
	if q.Nodes, err = FindQuorumNodes(from, quorumNodesQuery, name); err != nil {
		return nil, err
	}
	for _, id := range q.Committed() { // after a restore, the certificate can list nodes that are not assigned
		if q.Node(id.Node()) == nil {
			found, err := FindQuorumNodes(from, quorumNodeQuery, id.Node())
			if err != nil {
				return nil, err
			}
			for _, n := range found {
				n.Standing = membership.Candidate
				q.Nodes = sortQuorumNodes(append(q.Nodes, n))
			}
		}
	}
	return q, nil
}

func sortQuorumNodes(all []membership.Node) []membership.Node {
	slices.SortFunc(all, func(a, b membership.Node) int { return strings.Compare(a.ID, b.ID) })
	return all
}

// FindQuorumNodes returns the nodes that a query with SelectQuorumNodes selects, sorted by ID.
func FindQuorumNodes(from db.Querier, q *db.Query, args ...any) (all []membership.Node, err error) {
	err = from.Each(q, args, func(scan func(...any) error) (err error) {
		var n membership.Node
		var report string
		if n.Node, err = ScanNode(WithColumns(scan, &n.Standing, &report, &n.HasEncryptedDisks)); err == nil && report != "" {
			err = json.Unmarshal([]byte(report), &n.Report)
		}
		all = append(all, n)
		return err
	})
	return sortQuorumNodes(all), err
}

// A LinkFiller decides whether a node is connected, from its stored Link and a replica's own view.
type LinkFiller func(*api.Node)

// LinkNodes sets the connection status of nodes.
func LinkNodes(from db.Querier, all []membership.Node, fill LinkFiller) (err error) {
	for i := range all {
		if n := &all[i]; !n.IsGone() {
			if n.Link, err = FindLink(from, n.ID); err != nil {
				return err
			}
			fill(&n.Node)
		}
	}
	return nil
}

// FindStanding returns the name of a node's quorum, or "", and its standing there.
func FindStanding(from db.Querier, nodeID string) (name string, s membership.Standing, err error) {
	_, err = from.Get(standingQuery, []any{nodeID}, &name, &s)
	return name, s, err
}

// FindQuorumImpacts returns the impact of stopping nodes at once on their quorums.
func FindQuorumImpacts(from db.Querier, nodeIDs []string, fill LinkFiller) (all []api.Impact, err error) {
	seen := map[string]bool{"": true}
	for _, id := range nodeIDs {
		name, _, err := FindStanding(from, id)
		if err != nil {
			return nil, err
		} else if seen[name] {
			continue
		}
		q, err := FindQuorum(from, name)
		if q == nil {
			return nil, err
		}
		if err := LinkNodes(from, q.Nodes, fill); err != nil {
			return nil, err
		}
		seen[name], all = true, append(all, q.Impacts(nodeIDs)...)
	}
	return all, nil
}

// TouchQuorum has a node's quorum reviewed, and fails a concurrent review that missed this change.
func (t *Tx) TouchQuorum(nodeID string) error {
	_, err := t.Exec(touchQuorumQuery, nodeID)
	return err
}

// DistrustQuorums has every member report again, after the database went back in time.
func (t *Tx) DistrustQuorums() error {
	if _, err := t.Exec(restoreQuorumsQuery); err != nil {
		return err
	}
	_, err := t.Exec(clearReportsQuery)
	return err
}

// syncQuorum follows a change of a node. A removal cannot be canceled once the quorum may have
// dropped the node, because its disks would not open again.
func (t *Tx) syncQuorum(n *api.Node, was api.NodePolicy) error {
	if err := t.TouchQuorum(n.ID); err != nil || was != api.PolicyGracefulRemove || n.Policy == was || n.Policy == api.PolicyExpunged {
		return err
	}
	name, standing, err := FindStanding(t, n.ID)
	switch standing {
	case membership.Leaving:
		return api.Problemf(api.CodeConflict, "cannot cancel the removal of node %s: it is leaving its quorum; run muster quorum abort %s first", n.Title(), name)
	case membership.Left:
		return api.Problemf(api.CodeConflict, "cannot cancel the removal of node %s: it has left quorum %s, so its encrypted disks do not open again; after the removal, enroll its machine as a new node", n.Title(), name)
	}
	return err
}

// CheckQuorumSurvives refuses a reset or a deletion that has just ended a node, if other nodes would
// lose their disks. It comes last, when the quorum's row is locked. An expunge is never refused.
func (t *Tx) CheckQuorumSurvives(verb string, n *api.Node) error {
	name, _, err := FindStanding(t, n.ID)
	if name == "" {
		return err
	}
	q, err := FindQuorum(t, name)
	if q == nil {
		return err
	}
	if names := q.StrandedBy(n.ID); len(names) > 0 {
		return api.Problemf(api.CodeConflict, "cannot %s node %s: quorum %s would have fewer than %d shares, and after a restart only the recovery key would open the disks of %s; add a node and run muster quorum status --wait, or expunge the node if it is lost",
			verb, n.Title(), name, q.Group.Committed.Threshold, api.JoinList(names))
	}
	return nil
}

// MustJoinQuorum reports whether the policy covers a node that is not a member.
func MustJoinQuorum(from db.Querier, nodeID string) (bool, error) {
	return from.Get(awaitsJoinQuery, []any{nodeID}, new(int))
}

// AwaitsQuorum reports whether an automatic transition must wait for a new epoch.
func AwaitsQuorum(from db.Querier, n *api.Node, e api.Event) (bool, error) {
	switch {
	case e == lifecycle.Confirm && n.State == api.NodeInitializing:
		return MustJoinQuorum(from, n.ID)
	case e == lifecycle.DecommissionNode && n.Policy == api.PolicyGracefulRemove:
		_, standing, err := FindStanding(from, n.ID)
		return standing.BlocksRemoval(), err
	}
	return false, nil
}

// IsReadyToLeave reports whether only its quorum delays a node's graceful removal. Until then it
// stays a member, so that it can still open its disks after a reboot.
func (s *Store) IsReadyToLeave(from db.Querier, n *api.Node) (bool, error) {
	if n.Policy != api.PolicyGracefulRemove || n.State == api.NodeDecommissioned {
		return false, nil
	}
	shareOf, err := s.TargetShares(from)
	if err != nil || !shareOf(n.ID).AllowsTransition(*n, lifecycle.DecommissionNode) {
		return false, err
	}
	if waits, err := awaitsErasures(from, n.ID); err != nil || waits {
		return false, err
	}
	m, err := FindMachine(from, n.ServerUUID)
	if err != nil {
		return false, err
	}
	h, err := FindRemovalBlockers(from, m)
	if err != nil {
		return false, err
	}
	f := lifecycle.Facts{KeepRecords: n.KeepBootRecords}
	h.SetFacts(lifecycle.DecommissionNode, &f)
	_, removable, _ := m.TransitionNode(lifecycle.DecommissionNode, f)
	return removable, nil
}

// markEncrypted asks for encryption in each resource for a disk that was adopted under the policy.
// It replaces the Disk pointers in all, and does not modify the values that they pointed to.
func markEncrypted(from db.Querier, nodeID string, all []resource.Resource) error {
	if !slices.ContainsFunc(all, func(r resource.Resource) bool { return r.Disk != nil }) {
		return nil
	}
	disks, err := FindNodeDisks(from, nodeID)
	for i := range all {
		if k := all[i].Disk; k != nil && slices.ContainsFunc(disks, func(d api.NodeDisk) bool {
			return d.Encrypted && (d.ID == k.ID || d.State == api.DiskInService && d.Disk.Identity() == k.Identity)
		}) {
			all[i].Disk = new(*k)
			all[i].Disk.Encrypted = true
		}
	}
	return err
}
