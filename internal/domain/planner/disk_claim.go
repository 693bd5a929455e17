package planner

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

type diskUseKey struct {
	m    *module.Module
	role module.DiskRole
}

// diskUse returns m.DiskUse(role). It caches the result, because computing it for every disk of the
// fleet would be too slow.
func (p *plan) diskUse(m *module.Module, role module.DiskRole) module.DiskUse {
	cacheKey := diskUseKey{m, role}
	use, known := p.diskUses[cacheKey]
	if !known {
		if p.diskUses == nil {
			p.diskUses = map[diskUseKey]module.DiskUse{}
		}
		use = m.DiskUse(role)
		p.diskUses[cacheKey] = use
	}
	return use
}

// diskHolder returns why a placement of m cannot use disk d in the given way, or nil if it can. The
// rejection names what already has the disk: a resource declared directly on the node, another placement,
// or data that a placement has left behind. The placement whose ID is exceptID is ignored.
func (p *plan) diskHolder(n *node, d *Disk, m *module.Module, use module.DiskUse, exceptID string) rejection {
	if own := n.input.ownDisk(d.ID); own != nil {
		return takenByOwn.with(own.Ref)
	}
	for at := range n.planned.Placements {
		pl, role := &n.planned.Placements[at], module.DurableDisk
		if pl.Transient == d.ID {
			role = module.TransientDisk
		} else if pl.Disk != d.ID {
			continue
		}
		if pl.ID == exceptID {
			continue
		}
		other := p.diskUse(p.versionOf(pl), role)
		leftData := pl.LeftData() && role == module.DurableDisk && pl.Module != m.Name
		switch {
		case !use.Excludes(other):
		case !pl.Gone():
			return takenByModule.with(pl.Module)
		// Data that another module has left behind matters only if one of the two takes the whole disk.
		// Otherwise the disk's file system can simply be mounted in another place.
		case leftData && (use.Whole || other.Whole):
			return takenByLeftData.with(pl.Module)
		}
	}
	return p.reportedHolder(n, d.ID, m.Name)
}

// grantDisks returns the IDs of the disks, by role, that pl has once it is updated to version m. It also
// returns why node n cannot grant them, or nil. A placement keeps a disk for as long as it asks for one.
func (p *plan) grantDisks(n *node, pl *api.BlueprintPlacement, m *module.Module) (ids [2]string, reason rejection) {
	old := p.versionOf(pl)
	ids = [2]string{module.DurableDisk: pl.Disk, module.TransientDisk: pl.Transient}
	for i, missing := range [2]rejection{module.DurableDisk: durableDiskMissing, module.TransientDisk: transientDiskMissing} {
		role := module.DiskRole(i)
		d, use, oldUse := n.disk(ids[role]), p.diskUse(m, role), p.diskUse(old, role)
		switch {
		case use == oldUse:
		case use.MiB == 0 && !m.Place.EachDisk:
			ids[role] = ""
		case ids[role] == "":
			ids[role] = p.findDisk(n, m, role, ids[1-role])
			if ids[role] == "" {
				return ids, p.noDiskReason(n, m, role, missing)
			}
		case d != nil:
			if holder := p.diskHolder(n, d, m, use, pl.ID); holder != nil {
				return ids, diskNotShareable.with(d.title(), holder)
			}
			if free, _ := p.diskUsage(n, d); use.MiB > oldUse.MiB+max(free, 0) {
				return ids, diskSpaceShort.with(d.title())
			}
		}
		if use.Mount != oldUse.Mount && pl.Since > 0 && pl.AbandonedFor != m.Version {
			reason = hidingReason(old, m)
		}
	}
	return ids, reason
}

// hidingReason returns a rejection if m mounts a disk over a directory or data that version old has without one.
func hidingReason(old, m *module.Module) rejection {
	for _, r := range old.Resources {
		stores := r.Stores()
		if r.Directory != nil {
			stores = []resource.Store{{Name: r.Path()}}
		}
		for _, s := range stores {
			covers := func(d resource.Resource) bool { return d.Disk != nil && strings.HasPrefix(s.Name+"/", d.Disk.Path+"/") }
			if !s.Disposable && slices.ContainsFunc(m.Resources, covers) && !slices.ContainsFunc(old.Resources, covers) {
				return mountHidesData.with(s.Name)
			}
		}
	}
	return nil
}

// assignDisks gives pl, which must come from editPlacement, the disks that the given version asks for.
func (p *plan) assignDisks(n *node, pl *api.BlueprintPlacement, version int64) {
	ids, _ := p.grantDisks(n, pl, p.versions[versionKey{pl.Module, version}]) // updateBlocker reports a refusal
	if id := ids[module.DurableDisk]; id != pl.Disk {
		pl.Disk, pl.DiskIdentity = id, n.diskIdentity(id)
		p.reportDone(n.subjectOf(pl), diskChanged, pl.Name, n.title(), cmp.Or(n.diskTitle(id), "none"))
	}
	if id := ids[module.TransientDisk]; id != pl.Transient {
		pl.Transient, pl.TransientIdentity = id, n.diskIdentity(id)
	}
}

// noDiskReason adds detail to the given rejection, which says that node n has no disk for m. If a disk
// would be suitable except that it is failing or in use, the result says so. It names no disk, so that
// nodes with equal reasons can be counted together.
func (p *plan) noDiskReason(n *node, m *module.Module, role module.DiskRole, reason rejection) rejection {
	for i := range n.input.Disks {
		d := &n.input.Disks[i]
		if n.wouldUseIfHealthy(d, m) {
			return exceptFailingDisk.with(reason)
		}
		if !n.diskUsable(d) || !m.Place.WhereDisk.Matches(d.Labels) {
			continue
		}
		if holder := p.diskHolder(n, d, m, p.diskUse(m, role), ""); holder != nil {
			return exceptTakenDisk.with(reason, holder)
		}
	}
	return reason
}

// wouldUseIfHealthy reports whether d is failing, and could otherwise take a placement of m.
func (n *node) wouldUseIfHealthy(d *Disk, m *module.Module) bool {
	return d.Failing && n.diskOffered(d) && m.Place.WhereDisk.Matches(d.Labels)
}
