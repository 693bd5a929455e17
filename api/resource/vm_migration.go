package resource

import (
	"fmt"
	"net/netip"
	"slices"
	"time"
)

// MigrationPort is the TCP port on which the destination node of a live migration listens for the
// incoming virtual machine.
const MigrationPort = 7444

// A Migration tells one end of a live migration what to do. Both ends must declare the same
// guest, except for its directory, bridge and files. Package domain/migration has the rules.
type Migration struct {
	// Attempt identifies one try at the migration. It is never reused, because a failed attempt
	// cannot be resumed.
	Attempt string          `json:"attempt"`
	Role    MigrationRole   `json:"role"`
	Action  MigrationAction `json:"action"`
	// Peer is the ID of the node at the other end, which must present its node certificate.
	Peer string `json:"peer"`
	// Address is the destination's IP address. Only the source needs it.
	Address string `json:"address,omitempty"`
}

// A MigrationRole is one end of a migration.
type MigrationRole string

const (
	MigrationSource      MigrationRole = "source"
	MigrationDestination MigrationRole = "destination"
)

// A MigrationAction is what the control plane currently tells a node to do in a live migration.
type MigrationAction string

const (
	// MigrationStart makes the destination prepare, and the source send the guest. The source must
	// receive this action only after the destination has reported MigrationPrepared.
	MigrationStart MigrationAction = "start"
	// MigrationCancel ends the attempt, unless it is too late: the source has given the guest
	// up, or the destination has accepted it.
	MigrationCancel MigrationAction = "cancel"
	// MigrationFinish passes on what the other end has reported. It tells the destination that
	// the source has released the guest, and the source that the destination has accepted it.
	MigrationFinish MigrationAction = "finish"
	// MigrationRecover tells a node that the other end cannot run the guest: the other end is fenced
	// (known to have stopped), or is the destination and has reported MigrationFailed. The node ends the
	// attempt. If the node does not have the guest but the guest's disks have survived, the node boots it.
	MigrationRecover MigrationAction = "recover"
)

// A MigrationStep is the progress of a live migration on its source or its destination node.
type MigrationStep string

const (
	MigrationPrepared MigrationStep = "prepared" // destination: can run the guest, and listens
	MigrationCopying  MigrationStep = "copying"  // the guest still belongs to the source
	MigrationArrived  MigrationStep = "arrived"  // destination: has a complete, paused copy
	MigrationGivenUp  MigrationStep = "given_up" // source: will not run the guest again
	MigrationReleased MigrationStep = "released" // source: has also verified that its copy is gone
	MigrationDone     MigrationStep = "done"     // the destination has accepted the guest
	// MigrationFailed is final. The source will never release the guest in this attempt, and
	// the destination will never accept it.
	MigrationFailed MigrationStep = "failed"
)

// IsFinal reports whether the migration attempt is over on the node that reports s.
func (s MigrationStep) IsFinal() bool { return s == MigrationDone || s == MigrationFailed }

// A GuestState is the state of a virtual machine on one node.
type GuestState string

const (
	GuestRunning GuestState = "running"
	GuestPaused  GuestState = "paused"
	GuestStopped GuestState = "stopped" // includes a guest that has left or not yet arrived
	GuestUnknown GuestState = "unknown" // libvirt does not answer
)

// A GuestStatus is the agent's report on a placement's virtual machine.
type GuestStatus struct {
	State GuestState `json:"state"`
	// Addresses are the IPv4 addresses that the guest has most recently claimed in ARP broadcasts. Anyone on
	// the guest's network can forge such broadcasts, so muster uses the addresses only for display.
	Addresses []string `json:"addresses,omitempty"`
	// BootedAt is when this node booted the guest, by the node's clock. It is zero for a guest that
	// has migrated here.
	BootedAt time.Time `json:"booted_at,omitzero"`
	// The remaining fields describe the latest migration attempt, even after the node's declaration
	// has stopped mentioning the attempt.
	Attempt string        `json:"attempt,omitempty"`
	Role    MigrationRole `json:"role,omitempty"`
	Peer    string        `json:"peer,omitempty"`
	Step    MigrationStep `json:"step,omitempty"`
	Error   string        `json:"error,omitempty"` // why the attempt failed, in at most 250 bytes
	// The source reports how much memory and disk data it has copied, and how long the guest was
	// paused. TotalMiB grows while the guest writes.
	CopiedMiB   int64 `json:"copied_mib,omitempty"`
	TotalMiB    int64 `json:"total_mib,omitempty"`
	PauseMillis int64 `json:"pause_millis,omitempty"`
}

// A Hypervisor describes which guests a node can run.
type Hypervisor struct {
	Accelerator string   `json:"accelerator"` // kvm, or qemu for emulation
	QEMU        string   `json:"qemu"`        // version
	CPUVendor   string   `json:"cpu_vendor,omitempty"`
	CPUModels   []string `json:"cpu_models,omitempty"` // the models whose features the node's CPU has
	Bridges     []string `json:"bridges,omitempty"`
	// Machine is the QEMU machine type with which the node boots guests. Machines lists the types
	// that a guest which migrates to the node may have.
	Machine  string   `json:"machine"`
	Machines []string `json:"machines,omitempty"`
}

// Blocker returns why h cannot run v, as in "it has no bridge br0", or "" if it can. h is nil for a
// node without libvirt. The second argument is the source node's hypervisor if v is to arrive by live
// migration, and otherwise nil.
func (h *Hypervisor) Blocker(v *VM, from *Hypervisor) string {
	switch {
	case h == nil:
		return "it has no working libvirt with QEMU"
	case !slices.Contains(h.CPUModels, v.Model()):
		return "its CPU lacks features of the model " + v.Model()
	case v.Bridge != "" && !slices.Contains(h.Bridges, v.Bridge):
		return "it has no bridge " + v.Bridge
	case from == nil:
	case h.Accelerator != from.Accelerator:
		return fmt.Sprintf("it runs guests with %s, and the source with %s", h.Accelerator, from.Accelerator)
	case h.Accelerator == "kvm" && h.CPUVendor != from.CPUVendor:
		return fmt.Sprintf("its CPU is from %s, and the source's from %s", h.CPUVendor, from.CPUVendor)
	case !slices.Contains(h.Machines, from.Machine):
		return fmt.Sprintf("its QEMU %s lacks the machine type %s", h.QEMU, from.Machine)
	}
	return ""
}

// String formats m as in "start attempt 7 as source", or returns "" if m is nil. The text is also the
// value of FieldMigration in a virtual machine's State.
func (m *Migration) String() string {
	if m == nil {
		return ""
	}
	return fmt.Sprintf("%s attempt %s as %s", m.Action, m.Attempt, m.Role)
}

// checkNoInstructions returns errors for the resources of d that set a field which only the control
// plane may set: VM.Migration, Resource.Stopped or Resource.Exclusive.
func (d *Declaration) checkNoInstructions() (errs []FieldError) {
	for i := range d.Resources {
		if v := d.Resources[i].VM; v != nil && v.Migration != nil {
			errs = append(errs, d.errorIn(i, "vm.migration", "only the control plane sets it; use a module with moves: live"))
		}
		if r := &d.Resources[i]; r.Stopped || r.Exclusive {
			errs = append(errs, d.errorIn(i, "", "only the control plane sets stopped and exclusive; for a service, use running: false"))
		}
	}
	return errs
}

var attemptName = namePattern{letters + digits, "_.-", 1, 64}

func (m *Migration) validateFields(report reportFunc) {
	if !attemptName.matches(m.Attempt) || m.Peer == "" || len(m.Peer) > 64 {
		report("migration", "needs an attempt and a peer of at most 64 letters, digits and dashes")
	}
	if m.Role != MigrationSource && m.Role != MigrationDestination {
		report("migration", "role must be source or destination, not %q", m.Role)
	}
	if !slices.Contains([]MigrationAction{MigrationStart, MigrationCancel, MigrationFinish, MigrationRecover}, m.Action) {
		report("migration", "action must be start, cancel, finish or recover, not %q", m.Action)
	}
	needsAddress := m.Role == MigrationSource && m.Action == MigrationStart
	if m.Address == "" && !needsAddress {
		return
	}
	if _, err := netip.ParseAddr(m.Address); err != nil {
		report("migration", "address %q is not an IP address", m.Address)
	}
}
