package api

import (
	"time"

	"muster.internal/api/resource"
)

// A MachineView summarizes the records that muster has about one server: its hardware identity
// (Machine), registration, boot records, node, and row in an imported inventory (ExpectedMachine).
// Any of these may be missing: a server that has only asked to boot has nothing but a boot record.
// Most strings in a MachineView were reported by the machine and are untrusted.
type MachineView struct {
	// ID is the first of MachineID, ServerUUID, ExpectedID and MAC that is not empty.
	ID string `json:"id"`
	// Name is the hostname, or else the serial number or another identifier. A removed server no
	// longer uses its hostname here once another server has taken that name.
	Name string `json:"name"`
	// NameIsKept is set if the server awaits setup, and Name is that of its former node. See Kept.
	NameIsKept bool `json:"name_is_kept,omitempty"`
	// SharedNames lists the values among Name, Serial and ServerUUID that could also select another
	// server. To refer to this server, use ID instead of them.
	SharedNames []string      `json:"shared_names,omitempty"`
	Status      MachineStatus `json:"status"`
	// StatusDetail is a short phrase for people, such as "powered off". It may be empty.
	StatusDetail string `json:"status_detail,omitempty"`
	// Attention is the most urgent of the server's problems that need an operator's attention, and
	// AttentionCount is the number of those problems.
	Attention      *AttentionItem `json:"attention,omitempty"`
	AttentionCount int            `json:"attention_count,omitempty"`

	Serial  string `json:"serial,omitempty"`
	UUID    string `json:"uuid,omitempty"` // ServerUUID or, while the machine's identity is in conflict, the UUID it reports
	Vendor  string `json:"vendor,omitempty"`
	Product string `json:"product,omitempty"`
	HardwareSummary
	Firmware FirmwareVersions `json:"firmware,omitzero"`
	// Labels are the node's labels or, if the server is not a node, the labels that its setup would
	// offer. Rack is the value of the label RackLabel.
	Rack   string            `json:"rack,omitempty"`
	Labels map[string]string `json:"labels,omitempty"`

	// MAC is the address of the NIC that the server boots from, or else of its first NIC.
	MAC     string   `json:"mac,omitempty"`
	MACs    []string `json:"macs,omitempty"`
	Address string   `json:"address,omitempty"` // the one that it has, or before its first boot the one that is reserved for it
	// Image is the image that the server is assigned to boot, and RunningImage the one that its
	// agent reported.
	Image        string    `json:"image,omitempty"`
	RunningImage string    `json:"running_image,omitempty"`
	LastSeen     time.Time `json:"last_seen,omitzero"`

	// OS is the ID and version from the node's os-release, such as "debian 13".
	OS string `json:"os,omitempty"`
	// Kernel, SecurityUpdates and NeedsReboot are from the node's SoftwareSummary. SecurityUpdates
	// is nil if the number of security updates is unknown.
	Kernel          string `json:"kernel,omitempty"`
	SecurityUpdates *int   `json:"security_update_count,omitempty"`
	NeedsReboot     bool   `json:"needs_reboot,omitempty"`
	// Drift is nil unless the server is a node whose agent has reported on its configuration.
	Drift *Drift `json:"drift,omitempty"`

	Note string `json:"note,omitempty"`
	// BMC is the address of the server's BMC. Power is the power state that the BMC last reported,
	// or PowerOn if the server has contacted muster since then. Both are empty until a BMC has been
	// confirmed as belonging to this server.
	BMC   string     `json:"bmc,omitempty"`
	Power PowerState `json:"power,omitempty"`
	// Load is the node's CPU and memory use, without the usage of its file systems. It is set while
	// the node is connected.
	Load *Load `json:"load,omitempty"`

	// Connected reports whether the agent is connected and receives updates. An agent that applies
	// no declarations counts as connected while it sends heartbeats. Connected is false if the BMC
	// has seen the machine off since the agent's last contact.
	//
	// LastLinked is when the agent was last connected. It is zero if the node is decommissioned or
	// its agent has never connected.
	Connected         bool      `json:"connected"`
	LastLinked        time.Time `json:"last_linked,omitzero"`
	AgentVersion      string    `json:"agent_version,omitempty"`
	Placements        int       `json:"placements"`
	HealthyPlacements int       `json:"healthy_placements"`

	// The remaining fields are the IDs and states of the server's records, from which a client can
	// tell which operations the server allows. They are empty if there is no such record.
	MachineID       string            `json:"machine_id,omitempty"`
	MachineState    MachineState      `json:"machine_state,omitempty"`
	ConflictActions []string          `json:"conflict_actions,omitempty"` // see Machine.Actions
	ServerUUID      string            `json:"server_uuid,omitempty"`
	Registration    RegistrationState `json:"registration_state,omitempty"`
	EnrolledBy      EnrollmentMethod  `json:"enrollment_method,omitempty"`
	Expunged        bool              `json:"expunged,omitempty"` // the machine was expunged and is still locked out
	NodeID          string            `json:"node_id,omitempty"`
	NodePolicy      NodePolicy        `json:"node_policy,omitempty"`
	NodeState       NodeState         `json:"node_state,omitempty"`
	NodeHeld        RegistrationState `json:"node_held,omitempty"` // see Node.Held
	ExpectedID      string            `json:"expected_id,omitempty"`
	Boots           []BootSummary     `json:"boots,omitempty"` // a record in the state enrolled comes first
}

// A HardwareSummary holds the totals of a machine's newest inventory.
type HardwareSummary struct {
	CPUs      int64 `json:"cpus,omitempty"` // hardware threads
	MemoryMiB int64 `json:"memory_mib,omitempty"`
	DiskCount int   `json:"disk_count,omitempty"`
	DiskBytes int64 `json:"disk_bytes,omitempty"`
}

// FirmwareVersions holds the versions of the firmware in a machine's newest inventory. The lists are
// sorted, and have each version once.
type FirmwareVersions struct {
	BIOS  string   `json:"bios,omitempty"`
	BMC   string   `json:"bmc,omitempty"`
	NICs  []string `json:"nics,omitempty"`
	Disks []string `json:"disks,omitempty"`
}

// Drift says what was changed on a node outside muster.
type Drift struct {
	// Resources lists up to 20 resources that differ from their declarations, or that the agent has
	// corrected within the last day. It is empty if there are none.
	Resources []resource.Ref `json:"resources" nullable:"false"`
}

// A BootSummary is the state of a boot record.
type BootSummary struct {
	MAC         string     `json:"mac"`
	State       BootState  `json:"state"`
	Mode        BootMode   `json:"mode"`
	RescueUntil *time.Time `json:"rescue_until,omitempty"`
	ServerUUID  string     `json:"server_uuid,omitempty"` // the machine that the record is bound to
}

// A MachineDetail is a server with all its records.
type MachineDetail struct {
	MachineView
	MachineRecords
	AttentionItems []AttentionItem `json:"attention_items,omitempty"` // most urgent first
	// AsOf is when the hardware totals, the health and the planner's findings were read. The fields
	// of MachineRecords are always current.
	AsOf time.Time `json:"as_of"`
}

// MachineRecords holds the records of one server. Any of them may be missing.
type MachineRecords struct {
	Identity *Machine `json:"identity,omitempty"`
	// RegistrationRecord omits the sysinfo, the root password and the enrollment outcome.
	RegistrationRecord *Registration    `json:"registration,omitempty"`
	BootRecords        []BootRecord     `json:"boot_records,omitempty"` // a record in the state enrolled comes first
	Node               *Node            `json:"node,omitempty"`         // the live node, or else the newest former node
	Expected           *ExpectedMachine `json:"expected,omitempty"`
}

// MachineSort is the column by which machine views are ordered. Ties are ordered by name.
type MachineSort string

const (
	SortByName     MachineSort = "name"
	SortByStatus   MachineSort = "status" // in the order of MachineStatuses
	SortByRack     MachineSort = "rack"
	SortBySerial   MachineSort = "serial"
	SortByCPUs     MachineSort = "cpus"
	SortByMemory   MachineSort = "memory"
	SortByLastSeen MachineSort = "last_seen"
)

// MachineSorts lists every sort order.
var MachineSorts = []MachineSort{
	SortByName, SortByStatus, SortByRack, SortBySerial, SortByCPUs, SortByMemory, SortByLastSeen,
}

// A MachineViewFilter selects and orders servers; zero fields match everything.
type MachineViewFilter struct {
	// Name is an ID, name, serial number or address, like the argument ref of
	// StatusService.MachineView. If it is ambiguous, all servers that it could mean are selected.
	Name string `query:"name" maxLength:"512" doc:"Return only the servers that this ID, UUID, name, serial number, MAC address or IP address can stand for"`
	// Current asks for a result that includes every audited change. Set it if the result decides
	// which servers to change. In a large fleet, the request can then take seconds.
	Current bool `query:"current" doc:"Wait until the result includes every audited change, also in a large fleet"`
	// Search has words that must each occur, ignoring case, in the name, an ID, a serial number of the
	// machine or a disk, an address of the machine or its BMC, the model, the note, or the name of a
	// switch or guest.
	Search string `query:"search" maxLength:"256" doc:"Words that must each occur in a name, ID, serial number, address, model, note, switch or guest name"`

	Status MachineStatus `query:"status" maxLength:"64" doc:"Filter by status, such as in_service"`
	// Selector matches labels and MachineSelectorKeys.
	Selector       string      `query:"selector" maxLength:"1024" doc:"Filter by labels or properties, such as rack=r1,host!=web3"`
	NeedsAttention bool        `query:"needs_attention" doc:"Return only servers that have an attention item"`
	Sort           MachineSort `query:"sort" enum:"name,status,rack,serial,cpus,memory,last_seen" doc:"Sort order; name by default"`
	Descending     bool        `query:"descending" doc:"Reverse the order"`
	// ImageDigest selects an image by its digest. Unlike the selector key "image", it tells apart
	// images that have had the same name.
	ImageDigest string `query:"image_digest" maxLength:"128" doc:"Return only nodes that run this image, or are assigned to boot it"`
	// After is the Next of the previous page, which must have been requested with the same sort order.
	After string `query:"after" maxLength:"4096" doc:"Cursor: the value of next in the previous page"`
	Limit int    `query:"limit" minimum:"1" maximum:"1000" doc:"Page size; 100 by default"`
}

// A MachineViewPage is one page of servers.
type MachineViewPage struct {
	Items []MachineView `json:"items" nullable:"false"`
	Next  string        `json:"next,omitempty"` // empty on the last page
	Total int           `json:"total"`          // servers that match the filter, on all pages
	// Counts holds, for each status, the Total that filtering by it would give.
	Counts map[string]int `json:"counts"`
	AsOf   time.Time      `json:"as_of"` // see FleetStatus.AsOf
}
