package planning

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/store"
)

// CheckDeclaration rejects a declaration that the control plane may not send to an
// agent, or that the agent would reject. It returns the declaration with its names
// normalized.
func CheckDeclaration(d resource.Declaration) (resource.Declaration, error) {
	pins, parts, revocations := d.SecretVersions, d.Parts, d.Revocations
	d.SecretVersions, d.Parts, d.Revocations = nil, nil, nil // only the control plane sets these, so Parse refuses them
	text, err := json.Marshal(d)
	if err != nil {
		return d, err
	}
	if d, err = resource.ParseRemote("declaration", text); err != nil {
		return d, api.InvalidDocument("the declaration is not valid", api.DocumentErrors(err))
	}
	if err := d.CheckNotRedacted(); err != nil {
		return d, api.Invalid("resources", "%v", err)
	}
	d.SecretVersions, d.Parts, d.Revocations = pins, parts, revocations
	return d, nil
}

// findActiveNode returns a node, or the error of CheckNodeActive.
func findActiveNode(t *store.Tx, nodeID string) (api.Node, error) {
	n, err := store.FindNodeByID(t, nodeID)
	if err != nil || n.State != api.NodeDecommissioned && n.Policy != api.PolicyExpunged {
		return n, err
	}
	m, err := t.LoadMachineByNode(nodeID) // only the error needs the rest of the machine
	if err != nil {
		return n, err
	}
	return n, m.CheckNodeActive()
}
