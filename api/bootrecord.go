package api

import (
	"context"
	"time"
)

// The default and the maximum of how long a machine stays in rescue mode.
const (
	DefaultRescueDuration = 4 * time.Hour
	MaxRescueDuration     = 24 * time.Hour
)

// BootRecordService manages boot records, which are keyed by MAC address.
type BootRecordService interface {
	// BootRecords returns one page of boot records, ordered by MAC address.
	BootRecords(ctx context.Context, f BootFilter) (Page[BootRecord], error)
	// BootRecord returns one boot record. For an unknown NIC it returns a synthesized record in
	// state discovered.
	BootRecord(ctx context.Context, mac string) (BootRecord, error)
	// SetBootRecord applies the non-nil fields of c.
	SetBootRecord(ctx context.Context, mac string, c BootChange) (BootRecord, error)
	// TransitionBootRecord applies the event enroll, decommission or reactivate.
	TransitionBootRecord(ctx context.Context, mac string, e Event) (BootRecord, error)
	// ExplainBoot explains why a NIC boots or does not, from the requests and responses that booters
	// have recorded, the NIC's boot record, the boot policy and the state of the NIC's machine. It also
	// works for a NIC that was never seen.
	ExplainBoot(ctx context.Context, mac string) (BootExplanation, error)
}

// The operations of BootRecordService.
var (
	OpBootRecords = &Operation{
		Route: "GET /v1/boot-records", Actions: []Action{ActBootRead},
		ID: "list-boot-records", Summary: "List boot records",
		Limited: LimitedFiltered,
	}
	OpBootRecord = &Operation{
		Route: "GET /v1/boot-records/{mac}", Actions: []Action{ActBootRead},
		ID: "get-boot-record", Summary: "Get a boot record; an unknown NIC is reported as discovered",
	}
	OpSetBootRecord = &Operation{
		Route: "PATCH /v1/boot-records/{mac}", Actions: []Action{ActBootChange},
		ID: "set-boot-record", Summary: "Change a boot record's mode, image, kernel arguments or networking",
	}
	OpDeleteBootRecord = &Operation{
		Route: "DELETE /v1/boot-records/{mac}", Actions: []Action{ActBootRead},
		ID: "delete-boot-record", Summary: "Always fails: decommission or reactivate the boot record instead",
		Custom: true,
	}
	OpTransitionBootRecord = &Operation{
		Route: "POST /v1/boot-records/{mac}/{event}", Actions: []Action{ActBootChange}, DryRun: true,
		ID: "transition-boot-record", Summary: "Apply an event to a boot record (enroll, decommission, reactivate)",
		Custom: true,
	}
	OpExplainBoot = &Operation{
		Route: "GET /v1/boot-records/{mac}/explain", Actions: []Action{ActBootRead},
		ID: "explain-boot", Summary: "Explain why a NIC boots or does not, and suggest remedies",
		Limited: LimitedToBootRecord,
	}
)

// BootState determines what an admin NIC is served when it boots from the network.
type BootState string

const (
	Discovered         BootState = "discovered"
	Enrolling          BootState = "enrolling"
	Enrolled           BootState = "enrolled"
	BootDecommissioned BootState = "decommissioned"
)

// BootStates lists every state.
var BootStates = []BootState{Discovered, Enrolling, Enrolled, BootDecommissioned}

// BootMode selects a normal or a rescue boot, independently of the BootState.
type BootMode string

const (
	NormalMode BootMode = "normal"
	RescueMode BootMode = "rescue"
)

// BootModes lists every mode.
var BootModes = []BootMode{NormalMode, RescueMode}

// A NoteCause is a reason why the boot policy has not admitted a NIC.
type NoteCause string

const (
	NoteOwnSystem      NoteCause = "own_system" // the NIC's machine is a node that boots its own operating system
	NoteAutoEnrollOff  NoteCause = "auto_enroll_off"
	NoteAllowlist      NoteCause = "not_on_allowlist"
	NoteUnknownNetwork NoteCause = "network_unknown"
	NoteNoFreeAddress  NoteCause = "network_full"
)

// MaxKernelArgs limits the number of kernel arguments in a boot record.
const MaxKernelArgs = 64

// A BootRecord holds what is known about one admin NIC, the NIC through which a machine boots from
// the network, and determines what booters serve to that NIC.
type BootRecord struct {
	MAC           string      `json:"mac"` // canonical form: lowercase, with colons
	State         BootState   `json:"state"`
	Mode          BootMode    `json:"mode"`
	RescueUntil   *time.Time  `json:"rescue_until,omitempty"`
	ServerUUID    string      `json:"server_uuid,omitempty"` // set when setup completes
	Network       string      `json:"network,omitempty"`     // name of the admin network
	Address       string      `json:"address,omitempty"`     // reserved address, without prefix length
	Networking    *Networking `json:"networking,omitempty"`
	AssignedImage *ImageRef   `json:"assigned_pi,omitempty"`
	KernelArgs    []string    `json:"kernel_args,omitempty"`
	// Probe is set while the NIC is served only the first-stage iPXE script, which
	// reports the machine's service tag, so that the tag can be checked against the boot policy's allowlist.
	Probe      bool   `json:"probe,omitempty"`
	ServiceTag string `json:"service_tag,omitempty"`
	SeenUUID   string `json:"seen_uuid,omitempty"` // unverified UUID from DHCP option 97 or iPXE
	// AssignedUUID replaces the firmware's UUID when the firmware of other machines reports the
	// same UUID.
	AssignedUUID string `json:"own_uuid,omitempty"`
	// AwaitsUUID is set while the NIC is served only the first-stage iPXE script, which
	// reports the values that AssignedUUID is derived from.
	AwaitsUUID bool       `json:"awaits_uuid,omitempty"`
	Arch       int        `json:"arch"`                 // DHCP option 93
	Provenance string     `json:"provenance,omitempty"` // where the NIC was seen, or who created the record
	FirstSeen  *time.Time `json:"first_seen,omitempty"`
	LastSeen   *time.Time `json:"last_seen,omitempty"`
	Note       string     `json:"note,omitempty"` // human-readable reason why nothing can be served
	// NoteCause is set if Note says why the boot policy has not admitted the NIC.
	NoteCause NoteCause `json:"note_cause,omitempty"`
	// Conflict is the latest boot request that had this NIC's MAC address but disagreed with what is
	// known about the NIC's admitted machine, or nil. The conflict may have expired; see
	// BootConflict.IsCurrent.
	Conflict *BootConflict `json:"conflict,omitempty"`
	// Erase is set while the NIC is served the enrollment image so that its machine can be erased.
	// This applies whatever State is.
	Erase bool `json:"erase,omitempty"`
	// Proxied is set if the site's DHCP server assigns the NIC's address, so that Address is not used. Booters
	// are not sent this field.
	Proxied bool `json:"proxied,omitempty"`
	// Mirror tells booters that the machine's cloud image is on a mirror, so that it may boot from another
	// disk than the first. A booter of version 0.1.0 ignores it.
	Mirror bool `json:"mirror,omitempty"`
	// RootPassword tells booters that the machine has a root password. A booter fetches the
	// password's hash separately for each boot.
	RootPassword bool  `json:"root_password,omitempty"`
	Synthesized  bool  `json:"synthesized,omitempty"` // the NIC was never seen, and no record is stored
	Seq          int64 `json:"seq,omitempty"`         // change feed position of the record's last change
}

// A BootConflict records that a booter saw a request in the name of an admitted machine, and that
// the request disagreed with what is known about that machine. The conflict is only shown to
// operators, and does not change how the machine boots. It ends when it expires, or when an
// operator changes the boot record.
type BootConflict struct {
	Booter  string    `json:"booter,omitempty"` // the booter that saw the request
	Reason  string    `json:"reason"`
	UUID    string    `json:"uuid,omitempty"`    // the UUID in the request, if it is not the machine's
	Network string    `json:"network,omitempty"` // the network from which the request came
	Expires time.Time `json:"expires"`
	// Declined is set if the conflict is about an address instead: the one that the NIC, whether admitted
	// or not, has last found in use by another device.
	Declined []string `json:"declined,omitempty"`
}

// IsCurrent reports whether there is a conflict that has not expired. c may be nil.
func (c *BootConflict) IsCurrent(now time.Time) bool { return c != nil && now.Before(c.Expires) }

// Networking is the configuration of a booted machine's admin NIC.
type Networking struct {
	Address   string   `json:"address"` // CIDR, e.g. 10.77.0.101/24
	Gateway   string   `json:"gateway,omitempty"`
	Resolvers []string `json:"resolvers,omitempty"`
	Hostname  string   `json:"hostname,omitempty"`
}

// A BootFilter selects boot records.
type BootFilter struct {
	Paging
	State    BootState `query:"state" enum:"discovered,enrolling,enrolled,decommissioned" doc:"State"`
	Machine  string    `query:"machine" maxLength:"256" doc:"Server UUID of a machine that the record is bound to or that has the NIC"`
	Address  string    `query:"address" maxLength:"256" doc:"Reserved IP address"`
	Selector string    `query:"selector" maxLength:"2048" doc:"Filter by properties of the record, or by labels or properties of its machine"`
	Search   string    `query:"search" maxLength:"256" doc:"Text in the MAC address, IP address or service tag, ignoring case"`
}

// A BootChange updates a boot record. Nil fields are left unchanged.
type BootChange struct {
	Mode          *BootMode   `json:"mode,omitempty"`
	RescueFor     *int        `json:"rescue_seconds,omitempty"` // seconds in rescue mode; default 4 h, at most 24 h
	AssignedImage *string     `json:"assigned_pi,omitempty"`    // image name; "" clears
	KernelArgs    *[]string   `json:"kernel_args,omitempty"`
	Networking    *Networking `json:"networking,omitempty"`
	AssignedUUID  *string     `json:"own_uuid,omitempty"` // "" clears
	// Seq, unless it is 0, makes the change fail if the record has changed since it had that Seq;
	// see ExpectSeq. Networking is replaced as a whole, so a caller that edits one of its fields should
	// set Seq, or it may overwrite a concurrent change to another field.
	Seq int64 `json:"seq,omitempty"`
}

// AssignedAddress returns the address that booters give the NIC, or "" if they give it none. Use it in place of
// Address for anything but the reservation itself: another machine may have an unused reservation.
func (r *BootRecord) AssignedAddress() string {
	if r.Proxied {
		return ""
	}
	return r.Address
}
