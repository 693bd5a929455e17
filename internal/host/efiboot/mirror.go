//go:build linux

package efiboot

import (
	"bytes"
	"errors"
	"maps"
	"os"
	"slices"
)

// SetEntries leaves exactly one entry with this label for each loader. It orders the network's
// entries first, these next, and all others last, because many servers list their disks first
// and reach the network only while those are blank. netbooted means that the current entry
// belongs to the network, even if its path is one that only the vendor understands.
func (v Variables) SetEntries(label string, loaders []DevicePath, netbooted bool) error {
	all, order, err := v.entries()
	if err != nil {
		return err
	}
	isOwn := func(n uint16) bool { return bytes.Equal(all[n].label, encodeText(label)) }
	var first []uint16
	if current, _ := v.readNumbers("BootCurrent"); netbooted && len(current) == 1 {
		if n := current[0]; !isOwn(n) && (all[n].path.isNetwork() || slices.Contains(order, n)) {
			first = current
		}
	} else if slices.IndexFunc(order, isOwn) > 0 { // an earlier call put the network's entry there
		first = []uint16{order[0]}
	}
	for _, n := range order {
		if all[n].path.isNetwork() && !slices.Contains(first, n) {
			first = append(first, n)
		}
	}
	numbers := slices.Sorted(maps.Keys(all))
	for _, loader := range loaders {
		var n uint16
		if i := slices.IndexFunc(numbers, func(n uint16) bool { return isOwn(n) && bytes.Equal(all[n].path, loader) }); i >= 0 {
			n = numbers[i]
		} else {
			for slices.Contains(numbers, n) || slices.Contains(order, n) || slices.Contains(first, n) {
				n++
			}
		}
		if err := v.write(entryName(n), loadOption(label, loader)); err != nil {
			return err
		}
		first = append(first, n)
	}
	rest := slices.DeleteFunc(order, func(n uint16) bool { return slices.Contains(first, n) || isOwn(n) })
	if order = append(first, rest...); len(order) > 0 {
		if err := v.write("BootOrder", encodeNumbers(order)); err != nil {
			return err
		}
	}
	for _, n := range numbers {
		if isOwn(n) && !slices.Contains(first, n) {
			err = errors.Join(err, os.Remove(v.file(entryName(n))))
		}
	}
	return err
}

func loadOption(label string, loader DevicePath) []byte {
	const active = 1
	return slices.Concat(le.AppendUint16(le.AppendUint32(nil, active), uint16(len(loader))), encodeText(label), loader)
}

// BootNext makes the firmware start one of the loaders at the next boot only.
func (v Variables) BootNext(loaders []DevicePath) error {
	all, _, err := v.entries()
	if err != nil {
		return err
	}
	for _, n := range slices.Sorted(maps.Keys(all)) {
		if slices.ContainsFunc(loaders, func(p DevicePath) bool { return bytes.Equal(all[n].path, p) }) {
			return v.write("BootNext", encodeNumbers([]uint16{n}))
		}
	}
	return errors.New("the firmware has no boot entry for the disks")
}
