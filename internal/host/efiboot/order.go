//go:build linux

package efiboot

import (
	"bytes"
	"errors"
	"maps"
	"slices"
)

// netbootVariable names the UEFI variable that holds the device path of the network boot entry that
// SetEntries last put first. After a boot from disk, that entry could not be identified otherwise, because
// some firmware gives its network entries paths that only the vendor understands.
const netbootVariable = "MusterNetboot"

// Netboot returns the device path of the entry that booted this machine from the network, or else that
// of the first network entry in the boot order. It returns nil if there is none.
func (v Variables) Netboot() (DevicePath, error) {
	all, order, err := v.entries()
	if err != nil {
		return nil, err
	}
	current, err := v.readNumbers("BootCurrent")
	for _, n := range slices.Concat(current, order) {
		e := all[n]
		if e.path.isNetwork() {
			return e.path, err
		}
		// A vendor-specific path shows no NIC. The entry that booted this machine still counts as the
		// network, provided that it is in the boot order and is not one of muster's disk entries.
		hasBooted := slices.Contains(current, n) && slices.Contains(order, n)
		if hasBooted && len(e.path) > 0 && !e.isOwn() {
			return e.path, err
		}
	}
	return nil, err
}

// findEntry returns the lowest number of an entry that matches.
func findEntry(all map[uint16]entry, match func(entry) bool) (uint16, bool) {
	for _, n := range slices.Sorted(maps.Keys(all)) {
		if match(all[n]) {
			return n, true
		}
	}
	return 0, false
}

func hasPath(p DevicePath) func(entry) bool {
	return func(e entry) bool { return len(p) > 0 && bytes.Equal(e.path, p) }
}

// arrange returns a boot order with the network entries first, then the entries in nextEntries, and then
// the rest of the existing order. Many servers list their disks first, and so boot from the network only
// while the disks are blank.
//
// The firmware waits a minute or more for each network entry that nothing answers. So only these
// come first: the entry whose device path is the argument netboot, the network entries that precede it, and
// the network entries with the same protocol, which may be the other members of a bond. If no entry has
// that device path, all network entries come first.
func arrange(all map[uint16]entry, order []uint16, netboot DevicePath, nextEntries ...uint16) []uint16 {
	// Find the entry with the path netboot. If there are several, prefer the first in the boot order.
	number, found := findEntry(all, hasPath(netboot))
	if i := slices.IndexFunc(order, func(n uint16) bool { return hasPath(netboot)(all[n]) }); i >= 0 {
		number = order[i]
	} else if found { // a BMC can boot an entry that is not in the order
		order = slices.Concat([]uint16{number}, order)
	}
	netbootIndex := slices.Index(order, number)
	var first []uint16
	for i, n := range order {
		path := all[n].path
		isNetboot := found && n == number
		isWorthTrying := !found || i < netbootIndex || path.protocol() == netboot.protocol()
		if isNetboot || (path.isNetwork() && isWorthTrying) {
			first = append(first, n)
		}
	}
	if len(first) == 0 {
		// No entry is recognizable as the network, so any of them may be. Keep them all ahead of nextEntries.
		return slices.Concat(order, nextEntries)
	}
	first = append(first, nextEntries...)
	return append(first, slices.DeleteFunc(slices.Clone(order), func(n uint16) bool { return slices.Contains(first, n) })...)
}

// SetEntries creates one boot entry for each loader, orders those entries directly after the network
// entries, and deletes muster's other entries. netboot is what Netboot returned, or nil after a boot
// from disk, in which case the path from the previous call is used.
func (v Variables) SetEntries(netboot DevicePath, loaders ...DevicePath) error {
	all, order, err := v.entries()
	if err != nil {
		return err
	}
	if netboot == nil {
		if netboot, err = v.read(netbootVariable); err != nil {
			return err
		}
	}
	var own []uint16
	for _, loader := range loaders {
		n, found := findEntry(all, func(e entry) bool { return e.isOwn() && hasPath(loader)(e) })
		if !found {
			n = freeEntryNumber(all, slices.Concat(order, own))
		}
		if err := v.write(entryName(n), loadOption(ownLabel, loader)); err != nil {
			return err
		}
		own = append(own, n)
	}
	others := slices.DeleteFunc(order, func(n uint16) bool { return all[n].isOwn() })
	if err := v.write("BootOrder", encodeNumbers(arrange(all, others, netboot, own...))); err != nil {
		return err
	}
	for n, e := range all {
		if e.isOwn() && !slices.Contains(own, n) {
			err = errors.Join(err, v.write(entryName(n), nil))
		}
	}
	return errors.Join(err, v.write(netbootVariable, netboot))
}

// freeEntryNumber returns the lowest number that is neither used by an existing entry nor listed as reserved.
func freeEntryNumber(all map[uint16]entry, reserved []uint16) uint16 {
	for n := uint16(0); ; n++ {
		if _, used := all[n]; !used && !slices.Contains(reserved, n) {
			return n
		}
	}
}

// PutFirst moves the network boot entry with the given device path ahead of all disks in the boot order.
// That is needed because shim and grub-install put their own entries first.
func (v Variables) PutFirst(netboot DevicePath) error {
	all, order, err := v.entries()
	if err != nil {
		return err
	}
	return v.write("BootOrder", encodeNumbers(arrange(all, order, netboot)))
}

// BootNextFromDisk makes the firmware start one of muster's entries, at the next boot only.
func (v Variables) BootNextFromDisk() error {
	all, _, err := v.entries()
	if err != nil {
		return err
	}
	n, found := findEntry(all, entry.isOwn)
	if !found {
		return errors.New("the firmware has no boot entry for the disks")
	}
	return v.write("BootNext", encodeNumbers([]uint16{n}))
}

// CancelBootNext undoes BootNextFromDisk. It leaves BootNext alone if that names an entry which muster
// did not create.
func (v Variables) CancelBootNext() error {
	next, err := v.readNumbers("BootNext")
	if len(next) == 0 {
		return err
	}
	b, err := v.read(entryName(next[0]))
	if err != nil {
		return err
	}
	if !parseEntry(b).isOwn() {
		return nil
	}
	return v.write("BootNext", nil)
}

// BootNextFromNetwork makes the next boot start with the network, even if the firmware insists on
// listing a disk first.
func (v Variables) BootNextFromNetwork() error {
	all, order, err := v.entries()
	if err != nil {
		return err
	}
	netboot, err := v.read(netbootVariable)
	if err != nil {
		return err
	}
	desired := arrange(all, order, netboot)
	if len(desired) == 0 {
		return nil
	}
	if len(order) > 0 && desired[0] == order[0] {
		return nil // the firmware starts with that entry anyway
	}
	return v.write("BootNext", encodeNumbers(desired[:1]))
}
