package storage

import (
	"errors"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/api/resource"
	"muster.internal/internal/host/driver/systemd"
)

// mountedMark returns the path of a marker directory that exists only while the disk with the given ID
// is mounted. See GuardDisks.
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

// GuardDisks returns d with additions that keep the workloads of a disk from starting at boot, before
// the agent has mounted the disk. They would write beneath the mount point, where the disk then hides
// their data. A service gets a drop-in with a condition. A container engine has no conditions, so a
// container gets a mount whose source exists only while the disk is mounted.
func (m *DataDisks) GuardDisks(d *resource.Declaration) *resource.Declaration {
	declared := declaredDisks(d)
	if len(declared) == 0 {
		return d
	}
	guarded := *d
	guarded.Resources = nil
	needs := map[resource.Ref][]*resource.DataDisk{} // the disks that each resource depends on
	for _, r := range d.Resources {
		disks := neededDisks(&r, declared, needs)
		needs[r.Ref()] = disks
		// The agent's own service must start without the disks, because the agent mounts them.
		mustWait := r.IsWorkload() && !r.Absent && r.Ref().Key() != "muster-host.service"
		if mustWait && len(disks) > 0 {
			r.After = slices.Clone(r.After)
			for _, k := range disks {
				r.After = append(r.After, resource.NewRef(resource.KindDisk, k.Path))
			}
			if r.Container != nil {
				r.Container = m.guardContainer(*r.Container, disks)
			} else if r.Service != nil {
				guarded.Resources = append(guarded.Resources, guardService(&r, disks, d)...)
			}
		}
		guarded.Resources = append(guarded.Resources, r)
	}
	return &guarded
}

// neededDisks returns those of the given disks that r depends on. r depends on a disk if it uses a path on that
// disk, or if it is ordered after or triggered by a resource that depends on the disk. The map needs has the
// disks that each resource declared before r depends on.
func neededDisks(r *resource.Resource, disks []*resource.DataDisk, needs map[resource.Ref][]*resource.DataDisk) []*resource.DataDisk {
	paths := []string{r.Path()}
	if r.VM != nil {
		paths = append(paths, r.VM.Path())
	}
	if r.Container != nil {
		for _, mount := range r.Container.Mounts {
			paths = append(paths, mount.Source)
		}
	}
	dependencies := slices.Concat(r.After, r.Triggers())
	return slices.DeleteFunc(slices.Clone(disks), func(k *resource.DataDisk) bool {
		direct := slices.ContainsFunc(paths, func(p string) bool { return strings.HasPrefix(p+"/", k.Path+"/") })
		indirect := slices.ContainsFunc(dependencies, func(ref resource.Ref) bool { return slices.Contains(needs[ref], k) })
		return !direct && !indirect
	})
}

// guardContainer returns a copy of c that cannot start unless the disks are mounted. For each disk it adds a
// bind mount of a directory that exists only while that disk is mounted.
func (m *DataDisks) guardContainer(c resource.Container, disks []*resource.DataDisk) *resource.Container {
	c.Mounts = slices.Clone(c.Mounts)
	for _, k := range disks {
		c.Mounts = append(c.Mounts, resource.Mount{Source: m.mountedMark(k.ID), Target: "/.muster-disk-" + k.ID, ReadOnly: true})
	}
	return &c
}

// guardService returns the resources for a systemd drop-in that keeps the service r from starting unless the
// disks are mounted. It also changes r, so that it is applied after the drop-in.
func guardService(r *resource.Resource, disks []*resource.DataDisk, d *resource.Declaration) (all []resource.Resource) {
	dir := path.Join(systemd.UnitDir, r.Ref().Key()+".d")
	if d.Find(resource.NewRef(resource.KindDirectory, dir)) == nil {
		all = append(all, resource.Resource{Directory: &resource.Directory{Path: dir}})
	}
	text := "# muster-host starts this unit once its disks are mounted.\n[Unit]\n"
	for _, k := range disks {
		text += "ConditionPathIsMountPoint=" + strings.ReplaceAll(k.Path, "%", "%%") + "\n"
	}
	file := resource.Resource{File: &resource.File{Path: path.Join(dir, "muster-disks.conf"), Content: text}}
	r.After = append(r.After, file.Ref())
	return append(all, file)
}
