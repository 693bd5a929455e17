//go:build linux

package efiboot

import (
	"bytes"
	"errors"
	"maps"
	"slices"
)

// netbootVariable holds the path that SetEntries last put first. A boot from disk cannot find it
// otherwise, because some firmware gives its network entries paths that only the vendor understands.
const netbootVariable = "MusterNetboot"

// Netboot returns the entry that booted a machine from the network, or else the first network entry
// in the boot order. It returns nil if there is none.
func (v Variables) Netboot() (DevicePath, error) {
	all, order, err := v.entries()
	if err != nil {
		return nil, err
	}
	current, err := v.readNumbers("BootCurrent")
	for _, n := range slices.Concat(current, order) {
		if e := all[n]; e.path.isNetwork() || slices.Contains(current, n) && slices.Contains(order, n) && len(e.path) > 0 && !e.isOwn() {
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

// arrange returns order with the network first, the entries next after it, and all others last.
// Many servers list their disks first, and reach the network only while those are blank.
//
// The firmware waits a minute or more for each network entry that nothing answers. So only these
// come first: netboot, the network entries that precede it, and those with its protocol, which
// may be the other members of a bond. If no entry is netboot, all network entries come first.
func arrange(all map[uint16]entry, order []uint16, netboot DevicePath, next ...uint16) []uint16 {
	number, found := findEntry(all, hasPath(netboot))
	if i := slices.IndexFunc(order, func(n uint16) bool { return hasPath(netboot)(all[n]) }); i >= 0 {
		number = order[i]
	} else if found { // a BMC can boot an entry that is not in the order
		order = slices.Concat([]uint16{number}, order)
	}
	var first []uint16
	for i, n := range order {
		path := all[n].path
		if found && n == number || path.isNetwork() && (!found || i < slices.Index(order, number) || path.protocol() == netboot.protocol()) {
			first = append(first, n)
		}
	}
	if len(first) == 0 { // any of the others may be the network
		return slices.Concat(order, next)
	}
	first = append(first, next...)
	return append(first, slices.DeleteFunc(slices.Clone(order), func(n uint16) bool { return slices.Contains(first, n) })...)
}

// SetEntries leaves exactly one of muster's entries for each loader, behind the network's. netboot
// is what Netboot returned, or nil after a boot from disk.
func (v Variables) SetEntries(netboot DevicePath, loaders ...DevicePath) error {
	all, order, err := v.entries()
	if err == nil && netboot == nil {
		netboot, err = v.read(netbootVariable)
	}
	if err != nil {
		return err
	}
	var own []uint16
	for _, loader := range loaders {
		n, found := findEntry(all, func(e entry) bool { return e.isOwn() && hasPath(loader)(e) })
		for ; !found; n++ {
			if _, used := all[n]; !used && !slices.Contains(order, n) && !slices.Contains(own, n) {
				break
			}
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

// PutFirst moves netboot ahead of all disks. Shim and grub-install put their own entries first.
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

// CancelBootNext undoes BootNextFromDisk. It leaves the requests of others alone.
func (v Variables) CancelBootNext() error {
	next, err := v.readNumbers("BootNext")
	if len(next) == 0 {
		return err
	}
	b, err := v.read(entryName(next[0]))
	if err != nil || !parseEntry(b).isOwn() {
		return err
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
	first := arrange(all, order, netboot)
	if err != nil || len(first) == 0 || len(order) > 0 && first[0] == order[0] {
		return err
	}
	return v.write("BootNext", encodeNumbers(first[:1]))
}
