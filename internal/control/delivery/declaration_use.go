package delivery

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/disklayout"
)

// checkNotTaken checks the resources that an operator declares directly on node n, which are given in
// directResources. It returns an error if one of them needs a port or a disk that one of the node's
// placements in blueprint b uses.
func checkNotTaken(t *store.Tx, n api.Node, b *api.Blueprint, directResources blueprint.Own) error {
	disks, err := store.FindOwnDisks(t, n.ID, directResources)
	if err != nil {
		return err
	}
	for _, p := range blueprint.FindNode(b, n.ID).Placements {
		m := blueprint.VersionIn(b, &p)
		if m == nil || p.Gone() {
			continue
		}
		if ref, port := directResources.PortConflict(m, p.Port); ref != "" {
			return api.Problemf(api.CodeConflict, "cannot declare node %s: %s publishes port %s, which %s uses; choose another port",
				n.Title(), ref, port, p.Name)
		}
		for _, d := range disks {
			isDurable := d.ID == p.Disk && m.DiskUse(module.DurableDisk).Mount != ""
			isTransient := d.ID == p.Transient && m.DiskUse(module.TransientDisk).Mount != ""
			if isDurable || isTransient {
				return api.Problemf(api.CodeConflict, "cannot declare node %s: %s names disk %s, which %s uses; choose another (see muster disk ls)",
					n.Title(), d.Ref, d.Title, p.Name)
			}
		}
	}
	return nil
}

// checkOwnDisks checks the data disks in d, the resources that an operator is declaring directly on
// node n. Each must name exactly one of the node's disks, which must not be expunged or needed by another
// resource. A disk that the previous declaration prev already named may be missing, so that a pulled
// disk does not block other changes.
func checkOwnDisks(t *store.Tx, n api.Node, prev store.OwnDeclarationRow, d resource.Declaration) error {
	if !blueprint.Own(d.Resources).MountsDisks() {
		return nil
	}
	records, err := store.FindNodeDisks(t, n.ID)
	if err != nil {
		return err
	}
	attached, err := hardware.FindReportedDisks(t, n)
	unreported := api.IsCode(err, api.CodeConflict) // the agent has not reported its disks
	if err != nil && !unreported {
		return err
	}
	before, _ := t.Store.OpenOwn(prev) // if prev cannot be decrypted, every disk counts as newly declared

	byDisk := map[string]*resource.DataDisk{}
	for _, r := range d.Resources {
		disk := r.Disk
		if disk == nil {
			continue
		}
		record, matches := blueprint.RecordOf(disk, records), identitiesNamedBy(attached, disk.Identity)
		wasDeclared := slices.ContainsFunc(before.Resources, func(o resource.Resource) bool {
			return o.Disk != nil && o.Disk.Identity == disk.Identity
		})
		if len(matches) == 1 {
			if other := byDisk[matches[0]]; other != nil && other.ID != disk.ID {
				return api.Problemf(api.CodeConflict, "cannot declare node %s: %s and %s each need the whole disk %q; choose another for one of them",
					n.Title(), other.Path, disk.Path, matches[0])
			}
			byDisk[matches[0]] = disk
		}
		switch {
		case record != nil && record.Policy == api.DiskPolicyExpunged:
			return api.Problemf(api.CodeConflict, "cannot declare node %s: %s names disk %s, which is expunged; take the resource out, "+
				"or give it the ID and identity of another disk (see muster disk ls)", n.Title(), r.Ref(), record.Disk.Name())
		case wasDeclared, unreported: // accept the disk without requiring that it is attached
		case len(matches) > 1:
			return api.Problemf(api.CodeConflict, "cannot declare node %s: the identity %q of %s names %d disks; use one of these: %s",
				n.Title(), disk.Identity, r.Ref(), len(matches), strings.Join(matches, ", "))
		case len(matches) == 0 && record == nil:
			return api.Problemf(api.CodeConflict, "cannot declare node %s: none of its disks has the identity %q of %s; "+
				"write \"serial\" or \"wwn\" and the value that muster machine inventory %s shows", n.Title(), disk.Identity, r.Ref(), n.Ref())
		}
	}
	return nil
}

// identitiesNamedBy finds the attached disks that match an identity from a declaration, such as a
// serial number. It returns the PreciseIdentity of each.
func identitiesNamedBy(attached []disklayout.Attached, identity string) (all []string) {
	for _, d := range attached {
		if d.IsNamedBy(identity) {
			all = append(all, d.PreciseIdentity())
		}
	}
	return all
}
