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

// A drive is a disk, wherever it is.
type drive struct {
	name  string
	is    api.Disk
	in    *machine // nil: on a shelf
	holds string   // the id of the file system on it; empty: it is blank
}

// fit gives the n-th machine the disks that it comes with.
func (m *machine) fit(n int) {
	for i := range 2 {
		d := &drive{name: fmt.Sprintf("%s.%d", m.name, i), in: m, is: api.Disk{Path: fmt.Sprintf("/dev/sd%c", 'a'+i), Vendor: "IMAGINE", Model: "Flash 3", Serial: fmt.Sprintf("W%05d-%d", n, i),
			WWN: fmt.Sprintf("0x5000c500%04x%04x", n, i), Size: 960e9, Transport: "SCSI", SSD: true}}
		m.w.drives[d.name] = d
	}
	m.refit()
}

// drive is the one that a scenario names: with a number, of those that this machine
// came with.
func (m *machine) drive(name string) *drive {
	if !strings.Contains(name, ".") {
		name = m.name + "." + name
	}
	return m.w.drives[name]
}

// bays are the disks that are in a machine.
func (m *machine) bays() (all []*drive) {
	for _, d := range m.w.drives {
		if d.in == m {
			all = append(all, d)
		}
	}
	slices.SortFunc(all, func(a, b *drive) int {
		return cmp.Or(strings.Compare(a.is.Path, b.is.Path), strings.Compare(a.name, b.name))
	})
	return all
}

// refit has the machine be made of what is in it.
func (m *machine) refit() {
	m.node.Facts.Disks = nil
	for _, d := range m.bays() {
		m.node.Facts.Disks = append(m.node.Facts.Disks, d.is)
	}
}

// hardware is what its host finds the machine made of.
func (m *machine) hardware() api.Hardware {
	h := inventory.HardwareOf(m.node.Facts)
	for i := range h.Disks {
		for ref, t := range m.node.Resources.Entries {
			if ref.Kind() == resource.KindDisk && t.From != nil && t.From.Disk.Identity == h.Disks[i].Identity() {
				h.Disks[i].Contents = []api.Content{{Kind: disklayout.ContentMounted, Name: t.From.Disk.Path}}
			}
		}
	}
	return h
}

// mount is for the machine's ground.
func (m *machine) mount(want *resource.DataDisk) error {
	for _, d := range m.bays() {
		switch {
		case d.is.Identity() != want.Identity:
		case d.holds != "" && d.holds != want.ID:
			return fmt.Errorf("disk %s holds another file system than %s", d.is.Path, want.ID)
		default:
			d.holds = want.ID
			return nil
		}
	}
	return fmt.Errorf("disk %s (%s) is not there", want.ID, want.Identity)
}

// playDisk does what a step says of a disk.
func (m *machine) playDisk(verb string, d *drive, rest []string) error {
	w := m.w
	switch verb {
	case "pull":
		if d.in == m {
			d.move(nil)
		}
	case "plug":
		if d.in != m {
			d.move(m)
		}
	case "blank":
		if d.in == m && m.mounted(d) {
			return fmt.Errorf("disk %s is mounted on %s", d.name, m.name)
		}
		d.holds = ""
	default:
		err := m.raiseDisk(w.plane.as(operator), d, rest[0])
		if err == nil && rest[0] == "expunge" {
			w.books.wrong(w) // what is on it is lost
		}
		return err
	}
	w.books.stir(w)
	return nil
}

// move takes a disk out of where it is and puts it elsewhere.
func (d *drive) move(to *machine) {
	for _, m := range []*machine{d.in, to} {
		if d.in = to; m != nil {
			m.w.books.wrong(m.w)
			m.refit()
			m.nudge()
		}
	}
}

// mounted tells whether the machine has a disk mounted.
func (m *machine) mounted(d *drive) bool {
	for ref, t := range m.node.Resources.Entries {
		if ref.Kind() == resource.KindDisk && t.From != nil && t.From.Disk.Identity == d.is.Identity() {
			return true
		}
	}
	return false
}

// raiseDisk is what an operator does to a disk of this machine.
func (m *machine) raiseDisk(s api.Fleet, d *drive, event string) error {
	w := m.w
	if event == "adopt" {
		_, err := s.AdoptDisk(w.ctx, m.nodeID, api.AdoptDiskRequest{Disk: d.is.Serial})
		return err
	}
	all, err := s.Disks(w.ctx)
	if err != nil {
		return err
	}
	at := slices.IndexFunc(all, func(k api.NodeDisk) bool {
		return k.NodeID == m.nodeID && k.Disk.Identity() == d.is.Identity() && k.State == api.DiskInService
	})
	if at < 0 {
		return fmt.Errorf("disk %s is not in service at %s", d.name, m.name)
	}
	if event == "expunge" {
		_, err = s.ExpungeDisk(w.ctx, all[at].ID, api.ExpungeRequest{Confirm: all[at].ID, Reason: "a scenario says so"})
		return err
	}
	e := map[string]api.Event{"remove": lifecycle.RemoveDisk, "keep": lifecycle.KeepDisk}[event]
	_, err = s.TransitionDisk(w.ctx, all[at].ID, e)
	return err
}
