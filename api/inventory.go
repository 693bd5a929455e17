package api

import (
	"cmp"
	"context"
	"time"
)

// InventoryService reports the current and past hardware of machines. Every nodeID parameter
// also accepts a server UUID, which works before the machine is adopted.
type InventoryService interface {
	// NodeInventory returns one snapshot (collection) of a machine's hardware. Number 0
	// selects the newest.
	NodeInventory(ctx context.Context, nodeID string, number int64) (Collection, error)
	// NodeInventories returns all retained hardware snapshots of a machine, newest
	// first.
	NodeInventories(ctx context.Context, nodeID string) ([]Collection, error)
	// DiffInventory compares two hardware snapshots. The arguments from and to are their numbers. If
	// both are 0, it compares the two newest.
	DiffInventory(ctx context.Context, nodeID string, from, to int64) (HardwareDiff, error)
	// UnadoptedMachines returns one page of the machines that are known but not part of the
	// fleet.
	UnadoptedMachines(ctx context.Context, f UnadoptedMachineFilter) (Page[UnadoptedMachine], error)
	// FirmwareMinimums returns the minimum firmware versions.
	FirmwareMinimums(ctx context.Context) ([]FirmwareMinimum, error)
	// SetFirmwareMinimum sets the version below which a part's firmware causes a warning.
	SetFirmwareMinimum(ctx context.Context, m FirmwareMinimum) (FirmwareMinimum, error)
	// RemoveFirmwareMinimum deletes the minimum version of a part.
	RemoveFirmwareMinimum(ctx context.Context, vendor, part string) error
}

// The operations of InventoryService.
var (
	OpNodeInventory = &Operation{
		Route: "GET /v1/nodes/{id}/inventory", Actions: []Action{ActNodeRead},
		ID: "get-inventory", Summary: "Get a machine's hardware inventory and firmware warnings",
		Params: Params{
			"nodeID": inventoryIDParam,
			"number": `query:"number" minimum:"0" doc:"Collection number; 0 selects the newest"`,
		},
		Limited: LimitedToMachine,
	}
	OpNodeInventories = &Operation{
		Route: "GET /v1/nodes/{id}/inventories", Actions: []Action{ActNodeRead},
		ID:      "list-inventories",
		Summary: "List a machine's inventory collections by node ID or server UUID, newest first",
		Limited: LimitedToMachine,
	}
	OpDiffInventory = &Operation{
		Route: "GET /v1/nodes/{id}/inventory-diff", Actions: []Action{ActNodeRead},
		ID: "diff-inventory", Summary: "Compare two inventory collections",
		Params: Params{
			"nodeID": inventoryIDParam,
			"from":   `query:"from" minimum:"0" doc:"Number of the earlier collection; 0 selects the previous one"`,
			"to":     `query:"to" minimum:"0" doc:"Number of the later collection; 0 selects the newest"`,
		},
		Limited: LimitedToMachine,
	}
	OpUnadoptedMachines = &Operation{
		Route: "GET /v1/inventory/machines", Actions: []Action{ActMachineRead},
		ID: "list-unadopted-machines", Summary: "List known machines that are not part of the fleet",
	}
	OpFirmwareMinimums = &Operation{
		Route: "GET /v1/firmware-minimums", Actions: []Action{ActNodeRead},
		ID: "list-firmware-minimums", Summary: "List minimum firmware versions",
	}
	OpSetFirmwareMinimum = &Operation{
		Route: "PUT /v1/firmware-minimums", Actions: []Action{ActPolicyChange}, DryRun: true,
		ID: "set-firmware-minimum", Summary: "Set the version below which a part's firmware causes a warning",
	}
	OpRemoveFirmwareMinimum = &Operation{
		Route: "DELETE /v1/firmware-minimums", Actions: []Action{ActPolicyChange}, DryRun: true,
		ID: "remove-firmware-minimum", Summary: "Delete a part's minimum firmware version",
		Params: Params{
			"vendor": `query:"vendor" maxLength:"512"`,
			"part":   `query:"part" required:"true" maxLength:"512"`,
		},
	}
)

const inventoryIDParam = `path:"id" maxLength:"64" doc:"Node ID, or the server UUID of any machine"`

// Hardware describes a machine's components. Fields that could not be determined are
// empty.
type Hardware struct {
	Vendor    string         `json:"vendor,omitempty"`
	Product   string         `json:"product,omitempty"`
	Serial    string         `json:"serial,omitempty"`
	BIOS      BIOS           `json:"bios,omitzero"`
	CPUs      []CPU          `json:"cpus,omitempty"` // sorted by socket
	MemoryMiB int64          `json:"memory_mib,omitempty"`
	DIMMs     []DIMM         `json:"dimms,omitempty"` // sorted by slot
	NICs      []NIC          `json:"nics,omitempty"`  // sorted by permanent MAC address
	Disks     []HardwareDisk `json:"disks,omitempty"` // sorted by path
	PCI       []PCIDevice    `json:"pci,omitempty"`   // sorted by address
	// BMCFirmware is the version of the BMC's firmware, as the BMC reports it to its machine.
	BMCFirmware string `json:"bmc_firmware,omitempty"`
	// Settings holds the BIOS settings by name. It is set only in an agent's report; see ComparisonService.
	Settings map[string]string `json:"settings,omitempty"`
	// DiskVerdicts holds the result of the agent's last health check of each disk. It is set only in an
	// agent's report, and is not part of a stored inventory.
	DiskVerdicts []DiskVerdict `json:"disk_verdicts,omitempty"`
	// MemoryErrors is set only in an agent's report. It is not part of a stored inventory.
	MemoryErrors *MemoryErrors `json:"memory_errors,omitempty"`
	// BMCAddress is the address that the machine reports for its BMC. muster only suggests it to an
	// operator, who must confirm it.
	BMCAddress string `json:"bmc_address,omitempty"`
	// WithoutDriver lists the controllers for which the kernel has no driver. Their disks and ports
	// are missing from Disks and NICs.
	WithoutDriver []Controller `json:"without_driver,omitempty"`
	// Foreign lists running workloads that muster does not manage. It is meaningful
	// only if ForeignScanned is set.
	Foreign        []ForeignName `json:"foreign,omitempty"`
	ForeignScanned bool          `json:"foreign_looked_for,omitempty"`
	// Warnings lists the values of this report that had to be repaired or ignored. The control
	// plane sets it while it processes the report; it is never transmitted.
	Warnings []InventoryWarning `json:"-"`
}

// An InventoryWarning names a value that a machine reported and that muster repaired, ignored
// or could not use.
type InventoryWarning struct {
	// Source is the kind of report that contained the faulty value, or else SourceHostname or
	// SourceSerial. The next report from a source replaces all earlier warnings from that source.
	Source  CollectionSource `json:"source,omitempty"`
	Field   string           `json:"field"` // such as sysinfo.Serial Number or disks[2].size
	Message string           `json:"message"`
	// Pending is a reported hostname or serial number that has no effect until an admin accepts it.
	Pending string `json:"pending,omitempty"`
}

// SourceHostname and SourceSerial mark a warning that the control plane has not adopted the
// hostname or serial number that a machine reported.
const (
	SourceHostname CollectionSource = "hostname"
	SourceSerial   CollectionSource = "serial"
)

// Pending returns the hostname or serial number that the machine has reported and that awaits an admin's
// acceptance, or "". warningSource selects which: SourceHostname or SourceSerial.
func (r *Registration) Pending(warningSource CollectionSource) string {
	for _, w := range r.Warnings {
		if w.Source == warningSource {
			return w.Pending
		}
	}
	return ""
}

func (w InventoryWarning) String() string { return w.Field + ": " + w.Message }

// A BIOS is a machine's firmware, legacy or UEFI.
type BIOS struct {
	Vendor  string `json:"vendor,omitempty"`
	Version string `json:"version,omitempty"`
	Date    string `json:"date,omitempty"` // in the firmware's own format
	// SecureBoot is empty if the machine did not report it.
	SecureBoot SecureBootState `json:"secure_boot,omitempty"`
}

// SecureBootState tells whether the firmware verified the loader of the current boot. It is
// the machine's own claim, not an attestation.
type SecureBootState string

const (
	SecureBootOn  SecureBootState = "on"
	SecureBootOff SecureBootState = "off" // also after a legacy BIOS boot
)

// A CPU is one processor. If Socket is empty, it describes all processors together.
type CPU struct {
	Socket  string `json:"socket,omitempty"`
	Model   string `json:"model,omitempty"`
	Cores   int64  `json:"cores,omitempty"`
	Threads int64  `json:"threads,omitempty"`
}

// A DIMM is a memory module in its slot.
type DIMM struct {
	Slot    string `json:"slot"`
	SizeMiB int64  `json:"size_mib"`
	Vendor  string `json:"vendor,omitempty"`
	Part    string `json:"part,omitempty"`
	Serial  string `json:"serial,omitempty"`
	// SpeedMTs is the speed at which the DIMM runs, in megatransfers per second.
	SpeedMTs int64 `json:"speed_mts,omitempty"`
}

// A PCIDevice is a card or an onboard controller. A device with several functions is listed once.
type PCIDevice struct {
	Kind    PCIKind  `json:"kind"`
	Address string   `json:"address"`          // PCI address of the first function, such as 0000:3b:00.0
	Part    string   `json:"part"`             // vendor and device: 10de:2330
	Driver  string   `json:"driver,omitempty"` // empty if no driver has claimed the device
	Link    PCIeLink `json:"link,omitzero"`    // as negotiated; zero while the device is suspended
	// MaxLink is the widest and fastest link that both the device and its slot support.
	MaxLink PCIeLink `json:"max_link,omitzero"`
	// Subsystem is the subvendor and subdevice, such as 1028:200b, which tell apart the cards that share a chip.
	// It is empty if it is not known.
	Subsystem string `json:"subsystem,omitempty"`
}

// FullID returns vendor:device:subvendor:subdevice, or only Part if the subsystem is not known.
func (d PCIDevice) FullID() string {
	if d.Subsystem == "" {
		return d.Part
	}
	return d.Part + ":" + d.Subsystem
}

// PCIKind is what a PCI device is for.
type PCIKind string

const (
	PCIGPU     PCIKind = "gpu" // a GPU or another accelerator, but not a BMC's display adapter
	PCINetwork PCIKind = "network"
	PCIStorage PCIKind = "storage" // a controller that disks are attached to
	PCINVMe    PCIKind = "nvme"
)

// A PCIeLink is the width and speed of a PCI Express link. Unknown values are 0.
type PCIeLink struct {
	Width    int64 `json:"width,omitempty"`     // lanes
	SpeedMTs int64 `json:"speed_mts,omitempty"` // speed of one lane, in megatransfers per second
}

// A NIC is a physical network adapter, or one port of it.
type NIC struct {
	Name     string   `json:"name,omitempty"` // current interface name
	MAC      string   `json:"mac"`            // permanent (factory) address
	Vendor   string   `json:"vendor,omitempty"`
	Part     string   `json:"part,omitempty"` // PCI device: 8086:1521
	Driver   string   `json:"driver,omitempty"`
	Firmware string   `json:"firmware,omitempty"`
	Tags     []string `json:"tags,omitempty"`    // SmartOS NIC tags
	Address  string   `json:"address,omitempty"` // PCI function: 0000:3b:00.1
	// SpeedMbps is the negotiated speed in megabits per second. It is 0 without a link.
	SpeedMbps int64 `json:"speed_mbps,omitempty"`
	// Neighbor is nil until a switch has announced itself on the NIC.
	Neighbor *Neighbor `json:"neighbor,omitempty"`
}

// A Neighbor is the switch port at the other end of a cable, as announced by LLDP. Nothing
// authenticates it, and muster bases no decision on it.
type Neighbor struct {
	Chassis         string `json:"chassis"`        // usually the switch's MAC address
	Name            string `json:"name,omitempty"` // the switch's hostname
	Port            string `json:"port"`
	PortDescription string `json:"port_description,omitempty"`
}

// Describe returns the switch and the port for display. Both are empty if n is nil.
func (n *Neighbor) Describe() (device, port string) {
	if n == nil {
		return "", ""
	}
	port = n.Port
	if n.PortDescription != "" && n.PortDescription != n.Port {
		port += " (" + n.PortDescription + ")"
	}
	return cmp.Or(n.Name, n.Chassis), port
}

// A Controller is a PCI device that disks or network ports are attached to.
type Controller struct {
	Kind    string `json:"kind"`    // storage, network
	Address string `json:"address"` // 0000:3b:00.0
	Part    string `json:"part"`    // PCI device: 1000:00a5
}

// A HardwareDisk is a disk with its firmware and physical location.
type HardwareDisk struct {
	Disk
	Firmware string `json:"firmware,omitempty"`
	Slot     string `json:"slot,omitempty"` // controller and port, such as pci-0000:00:1f.2/ata2
}

// A ForeignName identifies a workload that muster does not manage.
type ForeignName struct {
	Kind string `json:"kind"` // container, vm, zone
	Name string `json:"name"`
}

// CollectionSource is the origin of a hardware inventory.
type CollectionSource string

const (
	SourceSysinfo CollectionSource = "sysinfo" // the machine's description of itself, sent during enrollment
	SourceSurvey  CollectionSource = "survey"  // disk survey by the boot image
	SourceHost    CollectionSource = "host"    // reported by the node's running agent
)

// A Collection is a snapshot of a machine's hardware. Whenever the hardware changes, a new snapshot
// with the next number is stored. A change of LLDP neighbors or link speeds only updates the newest
// snapshot.
type Collection struct {
	Number      int64            `json:"number"`
	ServerUUID  string           `json:"server_uuid"`
	NodeID      string           `json:"node_id,omitempty"` // empty if collected before the machine became a node
	Source      CollectionSource `json:"source"`
	CollectedAt time.Time        `json:"collected_at"`
	Hardware    *Hardware        `json:"hardware,omitempty"` // omitted in lists
	// Warnings lists controllers without a driver, and firmware that is older than the
	// currently configured minimum.
	Warnings []string `json:"warnings,omitempty"`
}

// A HardwareDiff lists the differences between two hardware snapshots of a machine.
type HardwareDiff struct {
	From    Collection       `json:"from"` // without Hardware
	To      Collection       `json:"to"`
	Changes []HardwareChange `json:"changes"`
}

// A HardwareChange is one component that was added, removed, moved or changed.
type HardwareChange struct {
	Part   string `json:"part"`   // machine, bios, cpu, memory, dimm, nic, pci, disk, workload
	Change string `json:"change"` // added, removed, moved, changed
	Name   string `json:"name"`   // human-readable name of the component
	Serial string `json:"serial,omitempty"`
	Field  string `json:"field,omitempty"` // the field that changed
	From   string `json:"from,omitempty"`
	To     string `json:"to,omitempty"`
	// OtherLocation is the machine that a disk came from or moved to.
	OtherLocation *DiskLocation `json:"other_location,omitempty"`
	Identity      string        `json:"identity,omitempty"` // see Disk.Identity
}

// DiskLocation is a machine and slot in which a disk was seen.
type DiskLocation struct {
	ServerUUID string     `json:"server_uuid"`
	NodeID     string     `json:"node_id,omitempty"`
	Hostname   string     `json:"hostname,omitempty"`
	Slot       string     `json:"slot,omitempty"`
	Until      *time.Time `json:"until,omitempty"` // nil if the disk is still there
}

// An UnadoptedMachine is a known machine that is not part of the fleet.
type UnadoptedMachine struct {
	ServerUUID string    `json:"server_uuid"`
	Vendor     string    `json:"vendor,omitempty"`
	Part       string    `json:"part,omitempty"` // product name
	Serial     string    `json:"serial,omitempty"`
	Hostname   string    `json:"hostname,omitempty"`
	State      string    `json:"state"` // registration state, or "conflict"
	LastSeen   time.Time `json:"last_seen"`
	// Next describes the step that adds the machine to the fleet.
	Next string `json:"next"`
}

// A FirmwareMinimum is the version below which a part's firmware causes a warning.
type FirmwareMinimum struct {
	Vendor  string    `json:"vendor"`
	Part    string    `json:"part"` // disk model, PCI device of a NIC, or machine product (for its BIOS)
	Version string    `json:"version"`
	SetAt   time.Time `json:"set_at,omitzero"` // SetAt and SetBy are set by the server
	SetBy   string    `json:"set_by,omitempty"`
}

// An UnadoptedMachineFilter selects unadopted machines.
type UnadoptedMachineFilter struct {
	Paging
	Search string `query:"search" maxLength:"256" doc:"Text in the UUID, hostname, serial number or product, ignoring case"`
}
