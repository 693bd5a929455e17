package api

import (
	"cmp"
	"context"
	"io"
	"time"
)

// MasterKeyService decides which nodes have the master key, and rotates that key. No method returns
// the key.
type MasterKeyService interface {
	// MasterKey describes the key and the nodes that have it.
	MasterKey(ctx context.Context) (MasterKeyStatus, error)
	// SetKeyHolder allows a node to run a replica of the control plane, and therefore to fetch the
	// master key, or withdraws that permission. If the permission is withdrawn, the node's replica
	// is first replaced by a replica on another node.
	SetKeyHolder(ctx context.Context, nodeID string, allowed bool) (MasterKeyStatus, error)
	// RotateMasterKey gives every running replica a new key, and encrypts the database with it. It
	// resumes a rotation that was interrupted.
	RotateMasterKey(ctx context.Context) (MasterKeyStatus, error)
}

// The operations of MasterKeyService.
var (
	OpMasterKey = &Operation{
		Route: "GET /v1/master-key", Actions: []Action{ActKeyRead},
		ID: "get-master-key", Summary: "List the nodes that have the master key",
	}
	OpSetKeyHolder = &Operation{
		Route: "PUT /v1/nodes/{id}/master-key", Actions: []Action{ActMasterKey}, DryRun: true,
		ID:         "set-key-holder",
		Summary:    "Let a node run a musterd replica and fetch the master key, or move its replica away and revoke its database login",
		BodySchema: "KeyHolderChoice",
		Params:     Params{"allowed": `json:"allowed"`},
	}
	OpRotateMasterKey = &Operation{
		Route: "POST /v1/master-key/rotate", Actions: []Action{ActMasterKey}, DryRun: true,
		ID: "rotate-master-key", Summary: "Replace the master key on every running musterd replica",
		Timeout: time.Hour, // a rotation encrypts every stored secret and declaration anew
	}
)

// MasterKeyStatus describes the master key.
type MasterKeyStatus struct {
	Fingerprint string `json:"fingerprint"` // identifies the key without revealing it
	// Unfinished is set during a rotation, while some values are still encrypted with the previous
	// key.
	Unfinished bool        `json:"unfinished,omitempty"`
	Holders    []KeyHolder `json:"holders" nullable:"false"`
}

// Exposed returns the names of the nodes that are no longer trusted, but know a master key that is
// still in use.
func (s MasterKeyStatus) Exposed() (names []string) {
	for _, h := range s.Holders {
		if h.Exposed {
			names = append(names, h.Title())
		}
	}
	return names
}

// A KeyHolder is a node that has the master key, or may fetch it.
type KeyHolder struct {
	NodeID    string      `json:"node_id"`
	Node      string      `json:"node,omitempty"` // its hostname or serial number
	State     HolderState `json:"state" enum:"allowed,installed,leaving,revoking,released"`
	Login     string      `json:"login,omitempty"` // the node's own role in PostgreSQL
	ChangedAt time.Time   `json:"changed_at"`
	ChangedBy string      `json:"changed_by"`
	// Exposed is set if the node is no longer trusted, and the key has not been rotated since.
	Exposed bool `json:"exposed,omitempty"`
}

// Title returns the node's name for messages.
func (h KeyHolder) Title() string { return cmp.Or(h.Node, h.NodeID) }

// HolderState says why a node has the master key.
type HolderState string

const (
	HolderAllowed   HolderState = "allowed"   // an admin chose the node
	HolderInstalled HolderState = "installed" // a manually installed musterd has run on the node
	HolderLeaving   HolderState = "leaving"   // an admin withdrew the permission, and the replica has not gone yet
	HolderRevoking  HolderState = "revoking"  // the node is no longer trusted, and may still reach the database
	HolderReleased  HolderState = "released"  // the node is no longer trusted, and has no database login of its own
)

// ReplicaLinkService is what a node calls, with its certificate, before it starts a replica. Both
// methods return CodeForbidden unless an admin has allowed that node.
type ReplicaLinkService interface {
	// LinkReplica returns the replica's secrets, and sets the password of its database login.
	LinkReplica(ctx context.Context, r ReplicaRequest) (ReplicaSetup, error)
	// LinkReplicaProgram opens the executable file of the musterd that answers. The caller must
	// close it.
	LinkReplicaProgram(ctx context.Context) (io.ReadCloser, error)
}

// The operations of ReplicaLinkService.
var (
	OpLinkReplica = &Operation{
		Route: "POST /v1/link/replica", Actions: []Action{ActLink},
		ID: "link-replica", Summary: "Get the master key and a database login, if an admin has allowed the node",
		Lenient: true,
		Limits: Limits{
			Body:   SmallBodyLimit,
			Stores: "one database login, and an audit entry within the audit budget, if an admin has allowed the node",
		},
	}
	OpLinkReplicaProgram = &Operation{
		Route: "GET /v1/link/replica/program", Actions: []Action{ActLink},
		ID: "link-replica-program", Summary: "Download musterd, if an admin has allowed the node",
		Custom: true, Produces: BlobMediaType, Limits: Limits{Stores: storesNothing},
	}
)

// A ReplicaRequest is a node's request for what it needs to run a replica of the control plane. It
// carries the password that the node has chosen for its database login, which the control plane does
// not keep.
type ReplicaRequest struct {
	Password string `json:"password" maxLength:"128"` // at least 26 letters and digits
}

// A ReplicaSetup is what a replica needs to start.
type ReplicaSetup struct {
	MasterKeys string `json:"master_keys"`        // the text of master.key
	Store      string `json:"store"`              // the database's URL, with the node's login
	StoreCA    string `json:"store_ca,omitempty"` // PEM certificates that verify the database server
	// Arch and Program describe the musterd executable that LinkReplicaProgram returns. Arch is the
	// CPU architecture that it was built for.
	Arch    string      `json:"arch"`
	Program PackageFile `json:"program"`
}
