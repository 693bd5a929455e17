package api

import (
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
	"muster.internal/api/selector"
)

// The keys that a selector, such as "state=in_service", can use besides labels. Disks and boot
// records have a few keys of their own, and inherit the other keys from the machine that they belong
// to. If both have a key, such as "state", it refers to the disk or boot record.
var (
	// MachineSelectorKeys are the properties in MachineView.Attributes.
	MachineSelectorKeys = SelectorKeys{
		Noun:  "machine",
		Texts: []string{"image", "model", "vendor", "os", "os_version", "kernel", "bios_version", "bmc_version", anyFirmwareKey},
		Names: []string{"host", "serial"},
		States: map[string][]string{
			"policy":           Strings(NodePolicies),
			"state":            Strings(NodeStates),
			"registration":     Strings(RegistrationStates),
			"boot":             Strings(BootStates),
			"mode":             Strings(BootModes),
			"method":           Strings(EnrollmentMethods),
			"expunged":         {"yes", "no"},
			"security_updates": {"yes", "no", "unknown"},
			"reboot_needed":    {"yes", "no", "unknown"},
			"drift":            {"yes", "no"},
		},
	}
	// DiskSelectorKeys are the properties in NodeDisk.Attributes.
	DiskSelectorKeys = MachineSelectorKeys.with(SelectorKeys{Noun: "disk", States: map[string][]string{
		"policy": Strings([]DiskPolicy{DiskPolicyInService, DiskPolicyGracefulRemove, DiskPolicyExpunged}),
		"state":  Strings([]DiskState{DiskInService, DiskDecommissioned}),
		"pool":   {"member"},
	}})
	// BootSelectorKeys are the properties in BootRecord.Attributes.
	BootSelectorKeys = MachineSelectorKeys.with(SelectorKeys{
		Noun: "boot record", Names: []string{"network"}, States: map[string][]string{"state": Strings(BootStates)},
	})
)

// anyFirmwareKey matches the firmware version of any part of a machine. Disks and boot records do not inherit
// it, because it would seem to select the disks that have a version, and select all disks of their machines.
const anyFirmwareKey = "firmware"

// with returns the keys of a kind of object that belongs to a machine: the machine's keys k,
// combined with the object's own keys.
func (k SelectorKeys) with(own SelectorKeys) SelectorKeys {
	states := maps.Clone(k.States)
	maps.Copy(states, own.States)
	return SelectorKeys{
		Noun:   k.Noun + " or " + own.Noun,
		Texts:  slices.DeleteFunc(slices.Clone(k.Texts), func(key string) bool { return key == anyFirmwareKey }),
		Names:  slices.Concat(k.Names, own.Names),
		States: states,
	}
}

// Attributes returns the labels and properties of a machine, for a selector to match. The function
// software is called only if a selector asks for a property such as "os" or "kernel". That function
// must return nil unless the machine is a node in the fleet.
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
		case "bios_version":
			return v.Firmware.BIOS
		case "bmc_version":
			return v.Firmware.BMC
		case anyFirmwareKey:
			f := v.Firmware
			return strings.Join(slices.Concat([]string{f.BIOS, f.BMC}, f.NICs, f.Disks), selector.ValueSeparator)
		case "drift":
			if v.Drift != nil {
				return resource.YesNo(len(v.Drift.Resources) > 0)
			}
		case "os", "os_version", "kernel", "security_updates", "reboot_needed":
			if s := software(); s != nil {
				return s.Property(key)
			}
		}
		return ""
	}}
}

// Attributes returns the labels and properties of a disk, for a selector to match. Keys that the
// disk lacks are looked up in machine, the attributes of the disk's machine.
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
		case anyFirmwareKey:
			return machine.Labels[key]
		}
		return machine.get(key)
	}}
}

// Attributes returns the properties of a boot record, for a selector to match. Other keys are
// looked up in the argument machine, which holds the attributes of the machine that the record is
// bound to (r.ServerUUID). If the record is bound to no machine, pass zero Attributes, even if the
// record's NIC has reported the UUID of a machine.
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
		case anyFirmwareKey:
			return machine.Labels[key]
		}
		return machine.get(key)
	}}
}
