package nodes

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// ActionRename is the audit action for a new name of a node.
const ActionRename = "rename"

// rename sets a node's hostname, and updates n. A node that reports a hostname other than the stored
// one has a warning about that. rename clears the warning, whether or not the new name is the reported
// one. It is idempotent.
func rename(t *store.Tx, n *api.Node, name string) error {
	m, err := t.LoadMachineByNode(n.ID)
	if err != nil {
		return err
	}
	// The current name and the name that the node has reported are accepted even if they are not
	// valid DNS labels.
	isKnown := name != "" && (name == n.Hostname || name == m.Registration.Pending(api.SourceHostname))
	if !isKnown && !api.ValidHostname(name) {
		return api.Invalid("hostname", "%.64q is not an RFC 1123 label: use at most 63 letters, digits and dashes, without dots", name)
	}
	hadWarning := m.Registration.SetWarnings(api.SourceHostname, nil)
	if n.Hostname == name && !hadWarning {
		return nil
	}
	seq, err := t.Audit(ActionRename, store.NodeSubject(n.ID), db.Detail{"from": n.Hostname, "to": name})
	if err != nil {
		return err
	}
	owner, err := store.FindHostnameOwner(t, name, m.UUID)
	if err != nil {
		return err
	}
	if owner != nil {
		p := api.Problemf(api.CodeConflict, "cannot rename node %s", n.Title())
		p.Errors = []api.FieldError{{Field: "hostname", Message: fmt.Sprintf("the name %s %s; choose another", name, owner.Describe())}}
		return p
	}
	m.Registration.SetHostname(name)
	n.Hostname = name
	return t.SaveMachine(m, m.State(), seq)
}
