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
	// Validate d by encoding it and parsing it again. ParseRemote refuses the fields that only the control
	// plane sets, so those are cleared first, and restored at the end.
	secretVersions, parts, revocations := d.SecretVersions, d.Parts, d.Revocations
	d.SecretVersions, d.Parts, d.Revocations = nil, nil, nil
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
	d.SecretVersions, d.Parts, d.Revocations = secretVersions, parts, revocations
	return d, nil
}

// findActiveNode returns a node, or an error if the node is decommissioned or expunged.
func findActiveNode(t *store.Tx, nodeID string) (api.Node, error) {
	n, err := store.FindNodeByID(t, nodeID)
	if err != nil {
		return n, err
	}
	if !hasLeftFleet(&n) {
		return n, nil
	}
	// The rest of the machine is loaded only to build the error.
	m, err := t.LoadMachineByNode(nodeID)
	if err != nil {
		return n, err
	}
	return n, m.CheckNodeActive()
}

// hasLeftFleet reports whether a node is decommissioned or expunged.
func hasLeftFleet(n *api.Node) bool {
	return n.State == api.NodeDecommissioned || n.Policy == api.PolicyExpunged
}
