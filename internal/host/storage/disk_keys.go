package storage

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/sys/stall"
)

// A KeySource names the inputs, besides the disk's ID, from which a disk's key is derived.
type KeySource struct {
	Quorum string `json:"quorum"`
	Epoch  uint64 `json:"epoch"`
	Node   string `json:"node"` // the ID of the node that owns the disk
}

// DiskKeys derives the keys of encrypted disks. Its methods must not block, and must be safe for concurrent
// use. An error says why the keys are not available yet. Its text must change only when that reason changes,
// because DiskAvailability treats a new text as a change.
type DiskKeys interface {
	// Newest returns the quorum, epoch and node from which the keys of this node's disks should now be derived.
	Newest() (KeySource, error)
	// Key returns the key of the disk with this ID. The caller may overwrite the returned bytes.
	Key(from KeySource, disk string) ([]byte, error)
}

// EncryptedDisks returns the encrypted disks of d.
func EncryptedDisks(d *resource.Declaration) (all []resource.DataDisk) {
	for i := range d.Resources {
		if k := d.Resources[i].Disk; k != nil && k.Encrypted {
			all = append(all, *k)
		}
	}
	return all
}

// DiskKeySources returns, by disk ID, the source of the oldest key that still opens each of the encrypted
// disks. It leaves out disks that are missing or not formatted yet.
func (m *DataDisks) DiskKeySources(all []resource.DataDisk) map[string]KeySource {
	sources := map[string]KeySource{}
	for _, k := range all {
		h, err := withVolume(m, k, func(v *volume) (*luksHeader, error) { return readLUKSHeader(v.file, k.ID) })
		if err == nil && h != nil && len(h.slots()) > 0 {
			sources[k.ID] = h.Tokens[h.slots()[0]].KeySource // the slots are sorted oldest first
		}
	}
	return sources
}

// ReadKeySources returns the ID of the encrypted disk at a path and the sources of its keys, newest
// first. The disk may belong to another node.
func ReadKeySources(device string) (disk string, sources []KeySource, err error) {
	f, err := os.Open(device)
	if err != nil {
		return "", nil, err
	}
	defer f.Close()
	err = errors.New("it is not a disk that muster encrypted")
	// Take the disk's ID from the label in either copy of the LUKS header.
	for _, at := range []int64{0, luksHeaderSize} {
		start := make([]byte, ondisk.LUKSLabelEnd)
		_, _ = f.ReadAt(start, at) // an unreadable copy has no label
		id, labeled := strings.CutPrefix(inventory.Printable(start[ondisk.LUKSLabelStart:]), ondisk.LUKSLabel(""))
		if !labeled {
			continue
		}
		var h *luksHeader
		if h, err = readLUKSHeader(f, id); err != nil {
			continue
		}
		for _, slot := range slices.Backward(h.slots()) {
			sources = append(sources, h.Tokens[slot].KeySource)
		}
		if sources == nil {
			return "", nil, errors.New("its LUKS header has no key that muster created")
		}
		return id, sources, nil
	}
	return "", nil, err
}

// findVolume returns the volume of an encrypted disk that is present and formatted, or nil.
// The caller closes its file.
func (m *DataDisks) findVolume(k resource.DataDisk) *volume {
	if !k.Encrypted {
		return nil
	}
	d, err := findDisk(m.System, k.Identity, k.ID)
	if errors.Is(err, errUnplugged) { // a drive whose WWN has changed is mounted all the same, and needs new keys too
		_, d, err = m.mountedAt(k.Path)
	}
	if err != nil {
		return nil
	}
	v, err := m.openDiskVolume(k.ID, d)
	if err != nil {
		return nil
	}
	if !holdsVolume(v.file, k.ID) {
		v.file.Close()
		return nil
	}
	return v
}

// volumeTimeout is how long withVolume waits for a disk.
const volumeTimeout = 30 * time.Second

// withVolume calls use with the encrypted volume on the disk k, and returns its results. It returns zero values
// if the volume is not found, and an error if the disk hangs.
func withVolume[T any](m *DataDisks, k resource.DataDisk, use func(*volume) (T, error)) (T, error) {
	return stall.Within(volumeTimeout, "the encrypted disk for "+k.Path, func() (nothing T, _ error) {
		v := m.findVolume(k)
		if v == nil {
			return nothing, nil
		}
		defer v.file.Close()
		return use(v)
	})
}

// RekeyDisks gives the encrypted disks of d the newest key, and notes the results in the report r. Rekeying is
// not part of applying a disk resource, because a failure there would stop the workloads of a disk that still works.
func (m *DataDisks) RekeyDisks(d *resource.Declaration, r *resource.Report) {
	to, err := m.newestKey()
	if err != nil {
		return // the keys are not available yet
	}
	for _, k := range EncryptedDisks(d) {
		changed, err := withVolume(m, k, func(v *volume) (bool, error) { return v.rekey(to) })
		note := fmt.Sprintf("rekeyed to epoch %d", to.Epoch)
		if err != nil {
			note = fmt.Sprintf("cannot rekey it to epoch %d, will retry: %v", to.Epoch, err)
		} else if !changed {
			continue
		}
		m.Log.Info("encrypted disk " + k.ID + ": " + note)
		for i := range r.Lines {
			l := &r.Lines[i]
			if l.Ref == resource.NewRef(resource.KindDisk, k.Path) && l.Reason == "" {
				l.Reason = note
			}
		}
	}
}

func (m *DataDisks) newestKey() (KeySource, error) {
	if m.Keys == nil {
		return KeySource{}, locked(errors.New("only the running agent of a quorum member has its key"))
	}
	from, err := m.Keys.Newest()
	if err != nil {
		return from, locked(err)
	}
	return from, nil
}

// keyState returns a string that changes when the keys of encrypted disks do.
func (m *DataDisks) keyState() string { return fmt.Sprint(m.newestKey()) }
