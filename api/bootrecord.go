package api

import (
	"context"
	"time"
)

// BootRecordService manages boot records, which are keyed by MAC address.
type BootRecordService interface {
	// BootRecords returns one page of boot records, ordered by MAC address.
	BootRecords(ctx context.Context, f BootFilter) ([]BootRecord, error)
	// BootRecord returns one boot record. For an unknown NIC it returns a synthesized record in
	// state discovered.
	BootRecord(ctx context.Context, mac string) (BootRecord, error)
	// SetBootRecord applies the non-nil fields of c.
	SetBootRecord(ctx context.Context, mac string, c BootChange) (BootRecord, error)
	// TransitionBootRecord applies the event enroll, decommission or reactivate.
	TransitionBootRecord(ctx context.Context, mac string, e Event) (BootRecord, error)
	// ExplainBoot explains why a NIC boots or does not, from the booters' traces, its boot record,
	// the boot policy and its machine. It also works for a NIC that was never seen.
	ExplainBoot(ctx context.Context, mac string) (BootExplanation, error)
}

// BootState says what one admin NIC may be served when it asks the network for
// something to boot.
type BootState string

const (
	Discovered         BootState = "discovered"
	Enrolling          BootState = "enrolling"
	Enrolled           BootState = "enrolled"
	BootDecommissioned BootState = "decommissioned"
)

// BootStates lists every state.
var BootStates = []BootState{Discovered, Enrolling, Enrolled, BootDecommissioned}

// BootMode stands beside the boot state.
type BootMode string

const (
	NormalMode BootMode = "normal"
	RescueMode BootMode = "rescue"
)

// BootModes lists every mode.
var BootModes = []BootMode{NormalMode, RescueMode}

// A BootRecord is the netboot identity of one admin NIC.
type BootRecord struct {
	MAC           string      `json:"mac"` // canonical: lower case, colons
	State         BootState   `json:"state"`
	Mode          BootMode    `json:"mode"`
	RescueUntil   *time.Time  `json:"rescue_until,omitempty"`
	ServerUUID    string      `json:"server_uuid,omitempty"` // bound at setup-complete
	Network       string      `json:"network,omitempty"`     // name of the admin network
	Address       string      `json:"address,omitempty"`     // reserved, without prefix length
	Networking    *Networking `json:"networking,omitempty"`
	AssignedImage *ImageRef   `json:"assigned_pi,omitempty"`
	KernelArgs    []string    `json:"kernel_args,omitempty"`
	// Probe is set while only the first-stage script may be served, to learn
	// the service tag that the allowlist wants.
	Probe      bool   `json:"probe,omitempty"`
	ServiceTag string `json:"service_tag,omitempty"`
	SeenUUID   string `json:"seen_uuid,omitempty"` // option 97 or iPXE, as claimed
	// AssignedUUID is what the machine behind this NIC must call itself, where its
	// firmware says what other machines say, too.
	AssignedUUID string `json:"own_uuid,omitempty"`
	// AwaitsUUID is set while only the first-stage script may be served, to
	// learn what a UUID of its own can be derived from.
	AwaitsUUID bool       `json:"awaits_uuid,omitempty"`
	Arch       int        `json:"arch"` // option 93
	Provenance string     `json:"provenance,omitempty"`
	FirstSeen  *time.Time `json:"first_seen,omitempty"`
	LastSeen   *time.Time `json:"last_seen,omitempty"`
	Note       string     `json:"note,omitempty"` // why nothing can be served, for people
	// RootPassword is set, for booters, when the machine has one: what it is, is
	// fetched for one boot at a time.
	RootPassword bool  `json:"root_password,omitempty"`
	Synthesized  bool  `json:"synthesized,omitempty"` // never reported: no row exists
	Seq          int64 `json:"seq,omitempty"`         // change feed position of its last change
}

// Networking is what a booted machine configures its admin NIC with.
type Networking struct {
	Address   string   `json:"address"` // CIDR, e.g. 10.77.0.101/24
	Gateway   string   `json:"gateway,omitempty"`
	Resolvers []string `json:"resolvers,omitempty"`
	Hostname  string   `json:"hostname,omitempty"`
}

// A BootFilter is the same for boot records, ordered by MAC.
type BootFilter struct {
	State BootState
	After string
	Limit int
}

// A BootChange is what an operator may set on a boot record.
type BootChange struct {
	Mode          *BootMode   `json:"mode,omitempty"`
	RescueFor     *int        `json:"rescue_seconds,omitempty"` // default 4 h, at most 24 h
	AssignedImage *string     `json:"assigned_pi,omitempty"`    // image name; "" clears
	KernelArgs    *[]string   `json:"kernel_args,omitempty"`
	Networking    *Networking `json:"networking,omitempty"`
	AssignedUUID  *string     `json:"own_uuid,omitempty"` // "" clears
}
