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
		h, err := m.readHeader(k)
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

// headerTimeout is how long readHeader waits for a disk.
const headerTimeout = 30 * time.Second

// readHeader returns the LUKS header of the disk k, or nil if its volume is not found. If the disk hangs, the
// error wraps stall.ErrNoAnswer.
func (m *DataDisks) readHeader(k resource.DataDisk) (*luksHeader, error) {
	return stall.Within(headerTimeout, "the encrypted disk for "+k.Path, func() (*luksHeader, error) {
		v := m.findVolume(k)
		if v == nil {
			return nil, nil
		}
		defer v.file.Close()
		return readLUKSHeader(v.file, k.ID)
	})
}

// rekeyDisk gives the disk k the key from the given source, and reports whether that changed it. It skips a disk
// that hangs. A rekeying that has begun is never abandoned, because the caller then reports which keys open the disk.
func (m *DataDisks) rekeyDisk(k resource.DataDisk, to KeySource) (changed bool, err error) {
	if _, err := m.readHeader(k); errors.Is(err, stall.ErrNoAnswer) {
		return false, err
	}
	v := m.findVolume(k)
	if v == nil {
		return false, nil
	}
	defer v.file.Close()
	return v.rekey(to)
}

// RekeyDisks gives the encrypted disks of d the newest key, and notes the results in the report r. Rekeying is
// not part of applying a disk resource, because a failure there would stop the workloads of a disk that still works.
func (m *DataDisks) RekeyDisks(d *resource.Declaration, r *resource.Report) {
	to, err := m.newestKey()
	if err != nil {
		return // the keys are not available yet
	}
	for _, k := range EncryptedDisks(d) {
		changed, err := m.rekeyDisk(k, to)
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
