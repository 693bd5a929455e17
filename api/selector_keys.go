package api

import (
	"maps"
	"slices"

	"muster.internal/api/resource"
)

// Every selector has the keys of a machine. That of a disk or boot record has some of the object's own too,
// which take precedence, and otherwise matches the machine that the object belongs to.
var (
	// MachineSelectorKeys are the properties in MachineView.Attributes.
	MachineSelectorKeys = SelectorKeys{
		Noun: "machine", Texts: []string{"image", "model", "vendor", "os", "os_version", "kernel"}, Names: []string{"host", "serial"},
		States: map[string][]string{
			"policy": Strings(NodePolicies), "state": Strings(NodeStates), "registration": Strings(RegistrationStates),
			"boot": Strings(BootStates), "mode": Strings(BootModes), "method": Strings(EnrollmentMethods), "expunged": {"yes", "no"},
			"security_updates": {"yes", "no", "unknown"}, "reboot_needed": {"yes", "no", "unknown"},
		},
	}
	// DiskSelectorKeys are the properties in NodeDisk.Attributes.
	DiskSelectorKeys = MachineSelectorKeys.with(SelectorKeys{Noun: "disk", States: map[string][]string{
		"policy": Strings([]DiskPolicy{DiskPolicyInService, DiskPolicyGracefulRemove, DiskPolicyExpunged}),
		"state":  Strings([]DiskState{DiskInService, DiskDecommissioned}), "pool": {"member"},
	}})
	// BootSelectorKeys are the properties in BootRecord.Attributes.
	BootSelectorKeys = MachineSelectorKeys.with(SelectorKeys{
		Noun: "boot record", Names: []string{"network"}, States: map[string][]string{"state": Strings(BootStates)},
	})
)

// with returns the keys of an object that has its own and those of its machine, k.
func (k SelectorKeys) with(own SelectorKeys) SelectorKeys {
	states := maps.Clone(k.States)
	maps.Copy(states, own.States)
	return SelectorKeys{Noun: k.Noun + " or " + own.Noun, Texts: k.Texts, Names: slices.Concat(k.Names, own.Names), States: states}
}

// Attributes returns what a selector matches of a machine. software is called only for a key that needs it,
// and returns nil unless the machine is a node in the fleet.
func (v *MachineView) Attributes(software func() *SoftwareSummary) Attributes {
	return Attributes{Labels: v.Labels, Property: func(key string) string {
		var boot BootSummary
		if len(v.Boots) > 0 {
			boot = v.Boots[0]
		}
		switch key {
		case "host":
			return v.Name
		case "serial":
			return v.Serial
		case "vendor":
			return v.Vendor
		case "model":
			return v.Product
		case "image":
			return v.RunningImage
		case RackLabel:
			return v.Rack
		case "policy":
			return string(v.NodePolicy)
		case "state":
			return string(v.NodeState)
		case "registration":
			return string(v.Registration)
		case "boot":
			return string(boot.State)
		case "mode":
			return string(boot.Mode)
		case "method":
			return string(v.EnrolledBy)
		case "expunged":
			return resource.YesNo(v.Expunged)
		case "os", "os_version", "kernel", "security_updates", "reboot_needed":
			if s := software(); s != nil {
				return s.Property(key)
			}
		}
		return ""
	}}
}

// Attributes returns what a selector matches of a disk in a machine.
func (d NodeDisk) Attributes(machine Attributes) Attributes {
	return Attributes{Labels: d.Labels, machineLabels: machine.Labels, Property: func(key string) string {
		switch key {
		case "vendor":
			return d.Disk.Vendor
		case "model":
			return d.Disk.Model
		case "policy":
			return string(d.Policy)
		case "state":
			return string(d.State)
		case "pool":
			if d.Member && d.State != DiskDecommissioned {
				return "member"
			}
			return ""
		}
		return machine.get(key)
	}}
}

// Attributes returns what a selector matches of a boot record. machine is the one that it is bound to, or
// the zero value. A UUID that the NIC merely reports does not count.
func (r BootRecord) Attributes(machine Attributes) Attributes {
	return Attributes{machineLabels: machine.Labels, Property: func(key string) string {
		switch key {
		case "state", "boot":
			return string(r.State)
		case "mode":
			return string(r.Mode)
		case "network":
			return r.Network
		case "image":
			if r.AssignedImage == nil {
				return ""
			}
			return r.AssignedImage.Name
		}
		return machine.get(key)
	}}
}
