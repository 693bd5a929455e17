package store

import (
	"errors"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// comesAs says as what node the machine would come in now, by any door. Named
// says that a token names its live node.
func (m *machine) comesAs(named bool) api.EnrollmentOutcome {
	s := m.look()
	r := lifecycle.PredictEnrollment(s, named)
	c := api.EnrollmentOutcome{Outcome: string(r)}
	if m.node.ID != "" && m.node.State != api.NodeDecommissioned {
		c.NodeID = m.node.ID
	}
	switch r {
	case lifecycle.AsSame:
		c.Reason = fmt.Sprintf("it would be node %s again, with its placements, disks and labels; its old key stays dead", c.NodeID)
	case lifecycle.RefusedLive:
		c.Reason = fmt.Sprintf("it is node %s, which is live: to let the machine in again as that node, disable its registration first or issue an enrolment token for the node (--as %s); to let it in as a new one, have the node decommissioned first", c.NodeID, c.NodeID)
	case lifecycle.RefusedExpunged:
		c.Reason = "it was expunged: an operator must readmit it first"
	default:
		c.Reason = "it would be a new node"
		if m.node.ID != "" {
			c.Reason += fmt.Sprintf(": node %s, which it was, is decommissioned", m.node.ID)
		}
	}
	return c
}

// waysIn adds the ways out to the refusal of a machine whose node is live.
func (m *machine) waysIn(err error) error {
	var p *api.Problem
	if !errors.As(err, &p) || p.Code != api.CodeConflict || m.had != api.Approved {
		return err
	}
	p.Detail += ": " + m.comesAs(false).Reason
	return err
}

// out tells whether the machine could be let in: it is neither in nor about to
// be.
func (m *machine) out() bool { return m.had != api.Approved && m.had != api.SettingUp }

// nodesOfOut are the live nodes of machines that are out: few, whatever the
// fleet's size.
var nodesOfOut = define("nodes/of-out", `
SELECT n.server_uuid, n.node_id, n.state FROM registrations r JOIN nodes n ON n.server_uuid = r.server_uuid AND n.state <> 'decommissioned'
WHERE r.state IN ('pending', 'disabled')`)

func liveNodes(from source) (map[string]api.Node, error) {
	all := map[string]api.Node{}
	err := from.each(nodesOfOut, nil, func(scan func(...any) error) error {
		var n api.Node
		err := scan(&n.ServerUUID, &n.ID, &n.State)
		all[n.ServerUUID] = n
		return err
	})
	return all, err
}

// listedAs is comesAs for a list, which leaves nodes of the past out.
func listedAs(r *registration, live api.Node, buried *api.Expunged) *api.EnrollmentOutcome {
	m := &machine{uuid: r.ServerUUID, reg: r, had: r.State, node: live}
	if !m.out() {
		return nil
	}
	if buried != nil {
		m.tomb = &tombstone{Expunged: *buried}
	}
	c := m.comesAs(false)
	return &c
}
