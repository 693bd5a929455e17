package api

import "time"

// A DNSZone is the set of records that the fleet's DNS servers receive. A blueprint has one
// only while a module that serves it is placed.
type DNSZone struct {
	// ChangedAt is when the answers last changed.
	ChangedAt time.Time `json:"changed_at"`
	// Isolated is set while the control plane reaches no node. ReconnectedAt is when that last ended.
	Isolated      bool        `json:"isolated,omitempty"`
	ReconnectedAt time.Time   `json:"reconnected_at,omitzero"`
	Records       []DNSRecord `json:"records,omitempty"` // sorted by module and name
}

// A DNSRecord is one placement in a DNSZone. Its own name always resolves.
type DNSRecord struct {
	Placement string `json:"placement_id"`
	Module    string `json:"module"`
	Name      string `json:"name"`
	Address   string `json:"address"`
	Port      int    `json:"port,omitempty"` // without one, the placement is never published
	// Published is set while the module's name resolves to the placement.
	Published bool `json:"published,omitempty"`
	// Since is the placement's BlueprintPlacement.Since. Restarting is set from a restart until the
	// placement is healthy.
	Since      int64       `json:"since,omitempty"`
	Restarting bool        `json:"restarting,omitempty"`
	Withdrawal *Withdrawal `json:"withdrawal,omitempty"`
}

// A Withdrawal takes a healthy placement out of DNS before a planned stop. It is shared between
// blueprints and must not be modified.
type Withdrawal struct {
	Cause WithdrawalCause `json:"cause"`
	At    time.Time       `json:"at"`
	// Version is the first version of the zone that lacks the record.
	Version int64 `json:"version,omitempty"`
	// ConfirmedAt is when the DNS servers had loaded the change. The TTL counts from then.
	ConfirmedAt time.Time `json:"confirmed_at,omitzero"`
	// IdleAt is when the stop was canceled or blocked. If that lasts, the placement is published again.
	IdleAt time.Time `json:"idle_at,omitzero"`
}

// A WithdrawalCause is the kind of stop that a Withdrawal precedes.
type WithdrawalCause string

const (
	WithdrawForRestart WithdrawalCause = "restart" // the placement returns at the same address
	WithdrawForRemoval WithdrawalCause = "removal"
	WithdrawForDrain   WithdrawalCause = "drain" // its whole node leaves service
)

// A DNSStatus says whether a module's name resolves to a placement.
type DNSStatus string

const (
	DNSPublished   DNSStatus = "published"
	DNSWithdrawn   DNSStatus = "withdrawn"   // it is about to be stopped or restarted
	DNSUnpublished DNSStatus = "unpublished" // it is not healthy, or has failed repeatedly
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
