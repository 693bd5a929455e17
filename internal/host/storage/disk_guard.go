package storage

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// guardPrefix, followed by a disk's ID, is where a container mounts that disk's marker.
const guardPrefix = "/.muster-disk-"

// mountedMark returns the path of a marker directory that exists only while the disk with the given ID
// is mounted. See GuardContainers.
func (m *DataDisks) mountedMark(id string) string { return filepath.Join(m.Run, "mounted", id) }

// MarkMountedDisks creates the missing markers of the unencrypted disks in d that are already mounted, for
// example by /etc/fstab. The marker of an encrypted disk is a part of its state, which an apply repairs.
func (m *DataDisks) MarkMountedDisks(d *resource.Declaration) (err error) {
	for _, k := range declaredDisks(d) {
		_, statErr := os.Stat(m.mountedMark(k.ID))
		if statErr == nil || k.Encrypted {
			continue
		}
		current, _, _ := m.mountedAt(k.Path) // the apply reports a disk that cannot be read
		if current[resource.FieldID] == k.ID {
			err = errors.Join(err, os.MkdirAll(m.mountedMark(k.ID), 0o755))
		}
	}
	return err
}

func declaredDisks(d *resource.Declaration) (all []*resource.DataDisk) {
	for i := range d.Resources {
		if d.Resources[i].Disk != nil {
			all = append(all, d.Resources[i].Disk)
		}
	}
	return all
}

// GuardContainers returns d with additions that keep a container from starting at boot, before the agent has
// mounted its disks. It would write beneath the mount point, where the disk then hides its data. A container
// engine has no conditions, so the container gets a mount whose source exists only while the disk is mounted.
// owned returns the ledger entry of a resource.
func (m *DataDisks) GuardContainers(d *resource.Declaration, owned func(resource.Ref) (resource.Owned, bool)) *resource.Declaration {
	if len(declaredDisks(d)) == 0 {
		return d
	}
	graph, guarded := resource.NewGraph(d), *d
	guarded.Resources = slices.Clone(d.Resources)
	for i := range guarded.Resources {
		r := &guarded.Resources[i]
		if r.Container == nil {
			continue
		}
		o, _ := owned(r.Ref())
		keepsItsOwnMounts := r.Adopt && r.Container.Mounts == nil
		if keepsItsOwnMounts && !strings.Contains(o.Applied[resource.FieldMounts], guardPrefix) {
			continue // a guard would take their place
		}
		// A new mount recreates the container. One that an earlier version of the agent has created with fewer
		// guards therefore stays as it is, until it changes anyway or runs without one of its disks.
		all, kept := slices.Clone(r.Container.Mounts), slices.Clone(r.Container.Mounts)
		for _, ref := range graph.Disks(r.Ref()) {
			disk := d.Find(ref).Disk
			if disk == nil {
				continue // this version cannot decode it
			}
			guard := resource.Mount{Source: m.mountedMark(disk.ID), Target: guardPrefix + disk.ID, ReadOnly: true}
			all = append(all, guard)
			_, notMounted := os.Stat(guard.Source)
			if notMounted != nil || strings.Contains(o.Applied[resource.FieldMounts], guard.Target) {
				kept = append(kept, guard)
			}
		}
		r.Container = new(*r.Container)
		r.Container.Mounts = kept
		if !isAppliedAs(r.Container, o.Applied) {
			r.Container.Mounts = all
		}
	}
	return &guarded
}

// isAppliedAs reports whether the agent can leave in place a container that it has applied with the given state.
func isAppliedAs(c *resource.Container, applied resource.State) bool {
	want := c.State(true)
	want[resource.FieldRestart] = applied[resource.FieldRestart] // the agent sets this itself for an exclusive container
	return maps.Equal(want, applied)
}
