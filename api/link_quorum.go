package api

import "encoding/json"

// Limits of a QuorumReport.
const (
	MaxQuorumAddresses  = 8
	MaxQuorumReportSize = 2 << 20 // bytes of JSON
)

// A QuorumReport is the status of a node's member of the trust quorum. It contains neither the
// quorum's secret nor the member's share of it. The agent sends a report when LinkResponse.Quorum
// asks for one, whenever the status changes, and every few seconds while an epoch is being
// prepared. The response is the current QuorumAssignment.
type QuorumReport struct {
	// Key is the member's Ed25519 public key. The member's ID is derived from this key and the
	// node's ID. The key changes only if the node loses its state. A member that cannot read or
	// save its key sends only Error.
	Key []byte `json:"key,omitempty"`
	// Addresses are where peers can reach the member, as IP:PORT.
	Addresses []string `json:"addresses,omitempty"`
	// Quorum names the quorum that State is about. It is empty before the first instruction.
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
	Epoch uint64 `json:"epoch"` // the oldest epoch whose key opens the disk
	Open  bool   `json:"open"`
}

// A QuorumAssignment tells a node's member what to do.
type QuorumAssignment struct {
	// Version changes whenever another field does. The agent returns it in LinkPoll.Quorum.
	Version string `json:"version"`
	// Instruction is the JSON encoding of a quorum.Instruction. It is empty if the node is in no
	// quorum. A member that receives an empty instruction keeps its share of the secret.
	Instruction json.RawMessage `json:"instruction,omitempty"`
	// SigningKey is the Ed25519 public key that verifies the instruction. Once a member has a
	// certificate, it accepts only the key that signed that certificate.
	SigningKey []byte `json:"signing_key,omitempty"`
	// Peers lists the present and the proposed members.
	Peers []QuorumPeer `json:"peers,omitempty"`
}

// A QuorumPeer is a member with its QuorumReport.Addresses.
type QuorumPeer struct {
	Member    string   `json:"member"` // a quorum.MemberID
	Addresses []string `json:"addresses"`
}
