package api

import "muster.internal/api/module"

// A MachineChange changes the settings of one or more machines. A field with its zero value leaves
// that setting as it is. Each field needs the permission that its comment names.
type MachineChange struct {
	// IDs has a node ID, machine ID or server UUID for each machine. Each entry is looked up in
	// that order, because a machine chooses its own UUID and could imitate an ID that muster has
	// assigned.
	IDs []string `json:"ids"`
	// Hostname renames a node. The name lasts until the machine reports a hostname that differs
	// from the one it reported before. It must be an RFC 1123 label that no other machine has. It
	// needs ActNodeChange.
	Hostname *string `json:"hostname,omitempty"`
	// Note is free text for operators. An empty string removes the note. It needs ActMachineChange,
	// or ActNodeChange if the machine is a node.
	Note *string `json:"note,omitempty"`
	// Labels sets and removes node labels. It needs ActPlanChange, because modules select nodes and
	// spread replicas by labels. The Impact on placements, which the caller may have to confirm, is
	// computed once for all the machines in IDs together.
	Labels LabelChange `json:"labels,omitzero"`
	// Reservoir withholds part of a node's capacity from all placements, and needs ActNodeChange.
	Reservoir ReservoirChange `json:"reservoir,omitzero"`
	// Ownership says whether muster may power and erase the machine, and needs ActBMCManage. The value
	// SharedMachine forbids both, so it removes the machine's BMC from muster and ends its erasures.
	Ownership Ownership `json:"ownership,omitempty"`
	// RootPassword and ClearRootPassword need ActRootPassword. The password's hash is handed out
	// only to a booter that is booting this machine.
	RootPassword      *RootPassword `json:"root_password,omitempty"`
	ClearRootPassword bool          `json:"clear_root_password,omitempty"`
}

// MachineSettings are the settings of a machine after a MachineChange.
type MachineSettings struct {
	MachineID  string `json:"machine_id,omitempty"`
	ServerUUID string `json:"server_uuid,omitempty"` // empty while the machine's UUID conflicts with another machine's
	Note       string `json:"note,omitempty"`

	Ownership    Ownership        `json:"ownership,omitempty"`
	RootPassword *RootPasswordSet `json:"root_password,omitempty"`

	// The remaining fields are empty unless the machine is a node.
	NodeID    string            `json:"node_id,omitempty"`
	Hostname  string            `json:"hostname,omitempty"`
	Serial    string            `json:"serial,omitempty"`
	Labels    map[string]string `json:"labels,omitempty"`
	Reservoir module.Capacity   `json:"reservoir,omitzero"`
}
