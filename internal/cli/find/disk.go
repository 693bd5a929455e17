package find

import (
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// Disk resolves a disk ID, ID prefix, serial number or WWN. If several disks match, it
// prefers the disks that are in service.
func Disk(ctx context.Context, f api.Fleet, ref string) (api.NodeDisk, error) {
	d, err := lookUpDisk(ctx, f, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return d, err
	}
	// ref may name another kind of object, such as a machine, that leads to exactly one disk.
	id, err := OtherKind(ctx, f, ref, KindDisk, err)
	if err != nil {
		return d, err
	}
	return lookUpDisk(ctx, f, id)
}

// lookUpDisk is like Disk, but does not try ref as the name of another kind of object.
func lookUpDisk(ctx context.Context, f api.Fleet, ref string) (api.NodeDisk, error) {
	ds, err := api.All(ctx, f.Disks, api.DiskFilter{Search: strings.TrimSpace(ref)})
	if err != nil {
		return api.NodeDisk{}, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	var found []api.NodeDisk
	for _, d := range ds {
		if d.ID == low {
			return d, nil
		}
		namesDisk := low != "" && (strings.EqualFold(d.Disk.Name(), low) || strings.EqualFold(d.Disk.WWN, low))
		if namesDisk || api.MatchesID(d.ID, low) {
			found = append(found, d)
		}
	}
	found = prefer(found, func(d api.NodeDisk) bool { return d.State == api.DiskInService })
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return api.NodeDisk{}, cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no disk has the ID, serial number or WWN %q", ref), "muster disk ls")
	}
	ids := make([]string, len(found))
	for i, d := range found {
		ids[i] = d.ID + " (" + cmdutil.ListedNodeTitle(d.NodeID, d.NodeName) + " " + display.Clean(d.Disk.Path) + ")"
	}
	return api.NodeDisk{}, cmdutil.Usagef("%q matches %d disks: %s", ref, len(found), strings.Join(ids, ", "))
}
