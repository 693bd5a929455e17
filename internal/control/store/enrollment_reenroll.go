package store

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// EnrollmentOutcome predicts which node the machine would become if it enrolled now, by
// any method. tokenNamesNode says whether its enrollment token was issued for its existing node.
func (m *Machine) EnrollmentOutcome(tokenNamesNode bool) api.EnrollmentOutcome {
	s := m.State()
	r := lifecycle.PredictEnrollment(s, tokenNamesNode)
	c := api.EnrollmentOutcome{Outcome: string(r)}
	if m.HasLiveNode() {
		c.NodeID = m.Node.ID
	}
	switch r {
	case lifecycle.AsSame:
		c.Reason = fmt.Sprintf("it would be node %s again, with its placements, disks and labels; its old key stays revoked", c.NodeID)
	case lifecycle.RefusedLive:
		c.Reason = fmt.Sprintf("it is node %s, which is live; "+
			"to re-enroll the machine as that node, disable its registration first or issue an enrollment token for the node (--as %s); "+
			"to enroll it as a new node, decommission this one first", c.NodeID, c.NodeID)
	case lifecycle.RefusedExpunged:
		c.Reason = "it was expunged; an operator must readmit it first"
	default:
		c.Reason = "it would be a new node"
		if m.Node.ID != "" {
			c.Reason += fmt.Sprintf(": its former node %s is decommissioned", m.Node.ID)
		}
		c.DroppedLabels = inventory.LabelText(m.Kept.Labels)
	}
	return c
}

// CanEnroll reports whether the machine could enroll, meaning that it is neither approved nor
// being set up.
func (m *Machine) CanEnroll() bool {
	return m.StoredState != api.Approved && m.StoredState != api.SettingUp
}

// unapprovedLiveNodesQuery selects the nodes that are not decommissioned although their machine's
// registration is pending or disabled. There are few, regardless of fleet size.
var unapprovedLiveNodesQuery = db.DefineLookup("nodes/of-out", `
SELECT n.server_uuid, n.node_id, n.state FROM registrations r JOIN nodes n ON n.server_uuid = r.server_uuid AND n.state <> 'decommissioned'
WHERE r.state IN ('pending', 'disabled') AND r.server_uuid IN %s`)

func findUnapprovedLiveNodes(from *db.ReadTx, uuids []any) (map[string]api.Node, error) {
	all := map[string]api.Node{}
	err := from.EachBatch(unapprovedLiveNodesQuery, uuids, func(scan db.Scan) error {
		var n api.Node
		err := scan(&n.ServerUUID, &n.ID, &n.State)
		all[n.ServerUUID] = n
		return err
	})
	return all, err
}

// listedOutcome predicts a machine's enrollment outcome for the list of registrations, or returns nil if
// the machine cannot enroll. liveNode is the machine's node, or the zero value if it has none or only
// decommissioned ones.
func listedOutcome(r *Registration, liveNode api.Node, tombstone *api.Expunged) *api.EnrollmentOutcome {
	m := &Machine{UUID: r.ServerUUID, Registration: r, StoredState: r.State, Node: liveNode}
	if !m.CanEnroll() {
		return nil
	}
	if tombstone != nil {
		m.Tombstone = &Tombstone{Expunged: *tombstone}
	}
	c := m.EnrollmentOutcome(false)
	return &c
}
