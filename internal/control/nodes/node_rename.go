package nodes

import (
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

// ActionRename is the audit action of RenameNode.
const ActionRename = "rename"

// RenameNode sets a node's name, which also accepts or dismisses one that the node reported. It is idempotent.
func (op Operations) RenameNode(ctx context.Context, nodeID string, q api.RenameRequest) (api.Node, error) {
	core.Assume(ctx, planner.WhatIf{Nodes: []string{nodeID}, Hostname: q.Hostname})
	return op.updateNode(ctx, op.Now(), op.by, nodeID, func(t *store.Tx, n *api.Node) error {
		m, err := t.LoadMachineByNode(n.ID)
		if err != nil {
			return err
		}
		isReported := q.Hostname != "" && (q.Hostname == n.Hostname || q.Hostname == m.Registration.Pending(api.SourceHostname))
		if !isReported && !api.ValidHostname(q.Hostname) {
			return api.Invalid("hostname", "%.64q is not an RFC 1123 label: use at most 63 letters, digits and dashes, without dots", q.Hostname)
		}
		// Confirming the current name also clears the warning about it.
		if warned := m.Registration.SetWarnings(api.SourceHostname, nil); n.Hostname == q.Hostname && !warned {
			return nil
		}
		seq, err := t.Audit(ActionRename, store.NodeSubject(n.ID), db.Detail{"from": n.Hostname, "to": q.Hostname})
		if err != nil {
			return err
		}
		if owner, err := store.FindHostnameOwner(t, q.Hostname, m.UUID); err != nil {
			return err
		} else if owner != nil {
			p := api.Problemf(api.CodeConflict, "cannot rename node %s", n.Title())
			p.Errors = []api.FieldError{{Field: "hostname", Message: fmt.Sprintf("the name %s %s; choose another", q.Hostname, owner.Describe())}}
			return p
		}
		m.Registration.SetHostname(q.Hostname)
		n.Hostname = q.Hostname
		return t.SaveMachine(m, m.State(), seq)
	})
}
