package api

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api/resource"
)

// LinkService is the API that a node's agent calls once it has a certificate. The certificate
// identifies the node. No method takes a node ID, so an agent cannot act for another node.
type LinkService interface {
	// LinkCertificate signs a new certificate. It accepts the agent key or the current
	// certificate, and is the only method that accepts an expired one.
	LinkCertificate(ctx context.Context, r CertificateRequest) (Certificate, error)
	// LinkNext waits for a new declaration or command. The control plane chooses the timeout, up
	// to MaxLinkWait.
	LinkNext(ctx context.Context, p LinkPoll) (LinkResponse, error)
	// LinkReport submits the result of an apply. A late or duplicate report is not an error.
	LinkReport(ctx context.Context, r resource.Report) error
	// LinkProfile submits the machine's profile. The agent calls it when the profile changes.
	LinkProfile(ctx context.Context, p Profile) error
	// LinkHardware submits the machine's hardware inventory. The agent calls it when the hardware
	// changes.
	LinkHardware(ctx context.Context, h Hardware) error
	// SetLinkOwned replaces the control plane's copy of the resources that the agent manages.
	SetLinkOwned(ctx context.Context, owned []resource.Owned) error
	// LinkOwned returns that copy to an agent that has lost its local state.
	LinkOwned(ctx context.Context) ([]resource.Owned, error)
	// SetLinkHealth replaces the results of all placement health checks. The agent calls it when a
	// result changes.
	SetLinkHealth(ctx context.Context, all []PlacementHealth) error
	// LinkKey returns the next agent key to an agent that was asked to rekey. The key is valid
	// only for LinkCertificate, which makes it replace the current key.
	LinkKey(ctx context.Context) (LinkKey, error)
}

// A LinkKey is a node's next agent key.
type LinkKey struct {
	APIKey string `json:"api_key"`
}

// LinkBusyInterval is how often a host says that it is busy.
const LinkBusyInterval = 30 * time.Second

// MaxLinkWait is how long LinkNext waits at most.
const MaxLinkWait = time.Minute

// CertificateTTL is how long a node's certificate is good. It is renewed at
// half of it.
const CertificateTTL = 30 * 24 * time.Hour

// A CertificateRequest holds a PKCS #10 request (RFC 2986) in PEM. The key is
// ECDSA on P-256; nothing else in it is heard.
type CertificateRequest struct {
	CSR string `json:"csr"`
}

// A Certificate speaks for one node, and dies with the agent key that it was
// signed for.
type Certificate struct {
	Certificate string    `json:"certificate"` // PEM
	NotAfter    time.Time `json:"not_after"`
	RenewAfter  time.Time `json:"renew_after"`
	NodeID      string    `json:"node_id"`
}

// A LinkPoll says how far the host is.
type LinkPoll struct {
	CurrentGeneration int64  `json:"holds"` // generation of the declaration that it holds; 0: none
	Version           string `json:"version"`
	Capability        int    `json:"capability"`
	BootID            string `json:"boot_id"` // of the machine's kernel
	// Busy says that the host is at a long apply, and only wants not to be taken
	// for away: it is answered at once, with nothing.
	Busy bool `json:"busy,omitempty"`
	// Missed says that the host may have missed an answer: it has just started, or its
	// last poll broke off. Orders that stand are told again at once.
	Missed bool `json:"missed,omitempty"`
}

// A LinkResponse holds what is new, if anything is.
type LinkResponse struct {
	Generation int64 `json:"generation"` // of the newest declaration; 0: there is none
	// Declaration is there when it is newer than what the host holds.
	Declaration *resource.Declaration `json:"declaration,omitempty"`
	// Commands are called verbs on the wire: hosts that were built with that name
	// would not hear another.
	Commands []CommandKind `json:"verbs,omitempty"`
	// NextSeconds is when to ask again. After an answer with something in it a
	// host asks again once it has taken it in, without waiting.
	NextSeconds int `json:"next_seconds"`
}

// A NodeLink says whether the host of a node is linked, or since when it is
// away.
type NodeLink struct {
	Linked            bool      `json:"linked"`
	LastLinked        time.Time `json:"last_linked"`        // away since then, unless linked
	CurrentGeneration int64     `json:"current_generation"` // generation of the declaration that it holds
	Version           string    `json:"version,omitempty"`
	Capability        int       `json:"capability,omitempty"`
}

// healthCheckCapability is that of the first hosts that check placements.
const healthCheckCapability = 3

// poolCapability is that of the first hosts that say how their machine's pool is.
const poolCapability = 4

// PoolStatusBlocker is why this host says nothing of its machine's pool; empty: it does.
func (l *NodeLink) PoolStatusBlocker() string {
	switch {
	case l == nil:
		return "how it is was never said: its host was never linked"
	case l.Capability < poolCapability:
		return fmt.Sprintf("its host, muster-host %s (capability %d), is too old to say how it is; update it, by declaring its package, for one", l.Version, l.Capability)
	}
	return ""
}

// replaceCapability is that of the first hosts that put a disk into a pool.
const replaceCapability = 5

// DiskReplaceBlocker is why this host puts no disk into its machine's pool; empty: it does.
func (l *NodeLink) DiskReplaceBlocker() string {
	if l == nil || l.Capability >= replaceCapability {
		return l.PoolStatusBlocker()
	}
	return fmt.Sprintf("its host, muster-host %s (capability %d), is too old to put another disk into it; update it, by declaring its package, for one", l.Version, l.Capability)
}

// cancelReplaceCapability is that of the first hosts that leave a disk in the pool which
// was withdrawn too late.
const cancelReplaceCapability = 6

// CancelReplaceBlocker is why this host cannot end the replacing of a disk safely; empty: it can.
func (l *NodeLink) CancelReplaceBlocker() string {
	if l == nil || l.Capability >= cancelReplaceCapability {
		return l.PoolStatusBlocker()
	}
	return fmt.Sprintf("its host, muster-host %s (capability %d), is too old to look first; update it, by declaring its package, for one", l.Version, l.Capability)
}

// HealthCheckBlocker is why this host checks no placements; empty: it does.
func (l *NodeLink) HealthCheckBlocker() string {
	switch {
	case l == nil:
		return "its host was never linked"
	case l.Capability < healthCheckCapability:
		return fmt.Sprintf("its host, muster-host %s (capability %d), is too old to check placements; update it, by declaring its package, for one", l.Version, l.Capability)
	}
	return ""
}
