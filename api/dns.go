package api

import "time"

// A DNSZone is the set of records that the fleet's DNS servers receive. A blueprint has a zone only
// while a module that serves DNS has a placement.
type DNSZone struct {
	// ChangedAt is when the zone last changed in a way that affects the answers to DNS queries.
	ChangedAt time.Time `json:"changed_at"`
	// Isolated is set while the control plane is in contact with no node at all. ReconnectedAt is
	// when the last such period ended.
	Isolated      bool        `json:"isolated,omitempty"`
	ReconnectedAt time.Time   `json:"reconnected_at,omitzero"`
	Records       []DNSRecord `json:"records,omitempty"` // sorted by module and name
}

// A DNSRecord is one placement in a DNSZone. The placement's own name always resolves; the name of
// its module resolves to it only while Published is set.
type DNSRecord struct {
	Placement string `json:"placement_id"`
	Module    string `json:"module"`
	Name      string `json:"name"`
	Address   string `json:"address"`
	Port      int    `json:"port,omitempty"` // a placement without a port is never published
	// Published is set while the module's name resolves to the placement.
	Published bool `json:"published,omitempty"`
	// Since is the first generation of the node's declaration that contains the placement in its
	// current form (BlueprintPlacement.Since). Restarting is set from a restart of the placement until
	// it is healthy.
	Since      int64       `json:"since,omitempty"`
	Restarting bool        `json:"restarting,omitempty"`
	Withdrawal *Withdrawal `json:"withdrawal,omitempty"`
}

// A Withdrawal takes a healthy placement out of DNS before a planned stop. It is shared between
// blueprints and must not be modified.
type Withdrawal struct {
	Cause WithdrawalCause `json:"cause"`
	At    time.Time       `json:"at"`
	// Version is the first version of the zone in which the placement is no longer published.
	Version int64 `json:"version,omitempty"`
	// ConfirmedAt is when the DNS servers had loaded a zone without the placement. Clients may have
	// its address cached for one more TTL from then.
	ConfirmedAt time.Time `json:"confirmed_at,omitzero"`
	// IdleAt is when the planned stop was canceled or became blocked, or zero while it proceeds. If
	// the stop does not resume after a while, the placement is published again.
	IdleAt time.Time `json:"idle_at,omitzero"`
}

// A WithdrawalCause is the kind of stop that a Withdrawal precedes.
type WithdrawalCause string

const (
	WithdrawForRestart WithdrawalCause = "restart" // the placement returns at the same address
	WithdrawForRemoval WithdrawalCause = "removal"
	WithdrawForDrain   WithdrawalCause = "drain" // the placement's whole node leaves service
)

// A DNSStatus says whether a module's name resolves to a placement.
type DNSStatus string

const (
	DNSPublished   DNSStatus = "published"
	DNSWithdrawn   DNSStatus = "withdrawn"   // the placement is about to be stopped or restarted
	DNSUnpublished DNSStatus = "unpublished" // the placement is not healthy, or has failed repeatedly
)

// Status returns the record's status, or "" if it has no port.
func (r *DNSRecord) Status() DNSStatus {
	switch {
	case r.Port == 0:
		return ""
	case r.Published:
		return DNSPublished
	case r.Withdrawal != nil:
		return DNSWithdrawn
	}
	return DNSUnpublished
}
