package api

import "encoding/json"

// Limits of a QuorumReport.
const (
	MaxQuorumAddresses  = 8
	MaxQuorumReportSize = 2 << 20 // bytes of JSON
)

// A QuorumReport is a node's status as a member of a trust quorum: a group of nodes that each hold a
// share of the secret from which their disks' encryption keys are derived. The report contains
// neither the secret nor the node's share.
//
// The agent sends a report when LinkResponse.Quorum asks for one, whenever the status changes, and
// every few seconds while the quorum is preparing a new secret (an epoch). The response is the
// current QuorumAssignment.
type QuorumReport struct {
	// Key is the member's Ed25519 public key. The member's ID is derived from this key and the
	// node's ID. The key changes only if the node loses its state. A member that cannot read or
	// save its key sends only Error.
	Key []byte `json:"key,omitempty"`
	// Addresses are where peers can reach the member, as IP:PORT.
	Addresses []string `json:"addresses,omitempty"`
	// Quorum names the quorum that State is about. It is empty until the member has received its
	// first QuorumAssignment.Instruction.
	Quorum string `json:"quorum,omitempty"`
	// State is the JSON encoding of the member's quorum.Report.
	State json.RawMessage `json:"state,omitempty"`
	// Error is the member's current problem, such as a port that is taken.
	Error string `json:"error,omitempty"`
	// Disks lists the node's encrypted disks.
	Disks []QuorumDisk `json:"disks,omitempty"`
}

// A QuorumDisk is the state of an encrypted disk's key.
type QuorumDisk struct {
	ID    string `json:"id"`    // the disk's ID in the control plane
	Epoch uint64 `json:"epoch"` // the oldest epoch (version of the quorum's secret) whose key opens the disk
	Open  bool   `json:"open"`
}

// A QuorumAssignment tells a node what to do as a member of a trust quorum.
type QuorumAssignment struct {
	// Version changes whenever another field does. The agent returns it in LinkPoll.Quorum.
	Version string `json:"version"`
	// Instruction is the JSON encoding of a quorum.Instruction. It is empty if the node is in no
	// quorum. A member that receives an empty instruction keeps its share of the secret.
	Instruction json.RawMessage `json:"instruction,omitempty"`
	// SigningKey is the Ed25519 public key that verifies the instruction. Once a member has a
	// certificate, it accepts only the key that signed that certificate.
	SigningKey []byte `json:"signing_key,omitempty"`
	// Peers lists the quorum's present members, and the members proposed for its next epoch.
	Peers []QuorumPeer `json:"peers,omitempty"`
}

// A QuorumPeer is a member of a trust quorum, with the addresses at which the others can reach it.
type QuorumPeer struct {
	Member    string   `json:"member"` // a quorum.MemberID
	Addresses []string `json:"addresses"`
}
