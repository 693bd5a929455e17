package nodes

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// ActionRename is the audit action for a new name of a node.
const ActionRename = "rename"

// rename sets a node's name, which also accepts or dismisses one that the node reported. It is idempotent.
func rename(t *store.Tx, n *api.Node, name string) error {
	m, err := t.LoadMachineByNode(n.ID)
	if err != nil {
		return err
	}
	isReported := name != "" && (name == n.Hostname || name == m.Registration.Pending(api.SourceHostname))
	if !isReported && !api.ValidHostname(name) {
		return api.Invalid("hostname", "%.64q is not an RFC 1123 label: use at most 63 letters, digits and dashes, without dots", name)
	}
	// Confirming the current name also clears the warning about it.
	if warned := m.Registration.SetWarnings(api.SourceHostname, nil); n.Hostname == name && !warned {
		return nil
	}
	seq, err := t.Audit(ActionRename, store.NodeSubject(n.ID), db.Detail{"from": n.Hostname, "to": name})
	if err != nil {
		return err
	}
	if owner, err := store.FindHostnameOwner(t, name, m.UUID); err != nil {
		return err
	} else if owner != nil {
		p := api.Problemf(api.CodeConflict, "cannot rename node %s", n.Title())
		p.Errors = []api.FieldError{{Field: "hostname", Message: fmt.Sprintf("the name %s %s; choose another", name, owner.Describe())}}
		return p
	}
	m.Registration.SetHostname(name)
	n.Hostname = name
	return t.SaveMachine(m, m.State(), seq)
}
