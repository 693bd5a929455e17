package scenario

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// A drive is a physical disk, which can move between machines.
type drive struct {
	name         string
	disk         api.Disk
	in           *machine // the machine in which the drive is installed, or nil
	filesystemID string   // ID of its file system; empty if blank
}

// installDrives gives m its two initial disks. n is m's number, which makes their serial numbers unique.
func (m *machine) installDrives(n int) {
	for i := range 2 {
		d := &drive{name: fmt.Sprintf("%s.%d", m.name, i), in: m, disk: api.Disk{
			Path: fmt.Sprintf("/dev/sd%c", 'a'+i), Vendor: "SIMDISK", Model: "Flash 3",
			Serial: fmt.Sprintf("W%05d-%d", n, i), WWN: fmt.Sprintf("0x5000c500%04x%04x", n, i),
			Size: 960e9, Transport: "SCSI", SSD: true,
		}}
		m.w.drives[d.name] = d
	}
	m.updateDiskFacts()
}

// findDrive resolves a disk name in a scenario. A bare number refers to one of this
// machine's initial disks.
func (m *machine) findDrive(name string) *drive {
	if !strings.Contains(name, ".") {
		name = m.name + "." + name
	}
	return m.w.drives[name]
}

// installedDrives returns the disks that are currently in the machine.
func (m *machine) installedDrives() (all []*drive) {
	for _, d := range m.w.drives {
		if d.in == m {
			all = append(all, d)
		}
	}
	slices.SortFunc(all, func(a, b *drive) int {
		return cmp.Or(strings.Compare(a.disk.Path, b.disk.Path), strings.Compare(a.name, b.name))
	})
	return all
}

// updateDiskFacts updates the machine's facts to match its installed disks.
func (m *machine) updateDiskFacts() {
	m.node.Facts.Disks = nil
	for _, d := range m.installedDrives() {
		m.node.Facts.Disks = append(m.node.Facts.Disks, d.disk)
	}
}

// hardwareInventory returns the hardware inventory that the agent reports.
func (m *machine) hardwareInventory() api.Hardware {
	h := inventory.HardwareOf(m.node.Facts)
	for i := range h.Disks {
		for ref, t := range m.node.Resources.Entries {
			if ref.Kind() == resource.KindDisk && t.From != nil && h.Disks[i].IsNamedBy(t.From.Disk.Identity) {
				h.Disks[i].Contents = []api.Content{{Kind: disklayout.ContentMounted, Name: t.From.Disk.Path}}
			}
		}
	}
	return h
}

// mountDisk is the machine's sim.FakeResources.Mount hook. It formats a blank drive, and returns an
// error if the drive is missing or has another file system.
func (m *machine) mountDisk(want *resource.DataDisk) error {
	for _, d := range m.installedDrives() {
		if !d.disk.IsNamedBy(want.Identity) {
			continue
		}
		if d.filesystemID != "" && d.filesystemID != want.ID {
			return fmt.Errorf("disk %s has a file system other than %s", d.disk.Path, want.ID)
		}
		d.filesystemID = want.ID
		return nil
	}
	return fmt.Errorf("disk %s (%s) is missing", want.ID, want.Identity)
}

// playDisk executes the scenario step "pull", "plug", "blank" or "disk" on drive d. For the step
// "disk", args[0] is the operator's action, such as "adopt" or "expunge".
func (m *machine) playDisk(verb string, d *drive, args []string) error {
	w := m.w
	switch verb {
	case "pull":
		if d.in == m {
			d.moveTo(nil)
		}
	case "plug":
		if d.in != m {
			d.moveTo(m)
		}
	case "blank":
		if d.in == m && m.isMounted(d) {
			return fmt.Errorf("disk %s is mounted on %s", d.name, m.name)
		}
		d.filesystemID = ""
	default:
		if err := m.transitionDisk(w.plane.as(operator), d, args[0]); err != nil {
			return err
		}
		if args[0] != "expunge" {
			return nil
		}
		// Once processAudit has read the expunge from the audit log, the processes that use the disk no
		// longer count as serving. Record their loss as a fault, so that the invariants do not blame
		// muster for what the operator did.
		m.injectFault(w.plane.processAudit)
	}
	w.invariants.noteActivity(w)
	return nil
}

// moveTo moves the disk to the given machine. If that machine is nil, it only pulls the disk out.
func (d *drive) moveTo(to *machine) {
	from := d.in
	if from != nil {
		from.injectFault(func() { d.in = nil })
	}
	d.in = to
	for _, m := range []*machine{from, to} {
		if m != nil {
			m.startProbing()
			m.updateDiskFacts()
			m.expirePoll()
		}
	}
}

// isMounted reports whether the machine has mounted d.
func (m *machine) isMounted(d *drive) bool {
	for ref, t := range m.node.Resources.Entries {
		if ref.Kind() == resource.KindDisk && t.From != nil && d.disk.IsNamedBy(t.From.Disk.Identity) {
			return true
		}
	}
	return false
}

// findDiskInService returns the control plane's record of one of the machine's disks.
func (m *machine) findDiskInService(s api.Fleet, d *drive) (api.NodeDisk, error) {
	all, err := api.All(m.w.ctx, s.Disks, api.DiskFilter{})
	if err != nil {
		return api.NodeDisk{}, err
	}
	for _, k := range all {
		if k.NodeID == m.nodeID && k.Disk.Matches(d.disk) && k.State == api.DiskInService {
			return k, nil
		}
	}
	return api.NodeDisk{}, fmt.Errorf("disk %s is not in service on %s", d.name, m.name)
}

// transitionDisk performs an operator action on one of the machine's disks.
func (m *machine) transitionDisk(s api.Fleet, d *drive, event string) error {
	w := m.w
	if event == "adopt" {
		_, err := s.AdoptDisk(w.ctx, m.nodeID, api.AdoptDiskRequest{Disk: d.disk.Serial})
		return err
	}
	disk, err := m.findDiskInService(s, d)
	if err != nil {
		return err
	}
	if event == "expunge" {
		return acceptImpacts(func(abandon []string) error {
			request := api.ExpungeRequest{Confirm: disk.ID, Reason: "scenario step", AbandonData: abandon}
			_, err := s.ExpungeDisk(w.ctx, disk.ID, request)
			return err
		})
	}
	events := map[string]api.Event{"remove": lifecycle.RemoveDisk, "keep": lifecycle.KeepDisk}
	_, err = s.TransitionDisk(w.ctx, disk.ID, events[event])
	return err
}
