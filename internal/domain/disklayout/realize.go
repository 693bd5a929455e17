package disklayout

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// btrfsCompressions is the subset of api.Compressions that btrfs supports.
var btrfsCompressions = []string{"on", "off", "gzip", "zstd"}

// Realize returns the exact pool that a setup request produces on a machine with these
// disks. It does not use the disks in the list reserved, which belong to other machines.
//
// The caller sets the plan's digest and image. Errors are *api.Problem: invalid if the request cannot
// be met, and conflict if a disk holds a pool that must not be replaced.
func Realize(serverUUID, serial string, disks []api.Disk, q api.SetupRequest, reserved ...api.UnusedDisk) (api.SetupPlan, error) {
	if err := checkRequest(&q); err != nil {
		return api.SetupPlan{}, err
	}
	p := api.SetupPlan{
		ServerUUID: serverUUID, Serial: serial, Pool: q.Pool, Compression: q.Compression, Hostname: q.Hostname, Rebuild: q.Rebuild,
		VDevs: []api.VDev{},
	}
	identified := Identify(disks)
	if err := checkPools(serverUUID, q.Rebuild, identified, reserved); err != nil {
		return api.SetupPlan{}, err
	}
	candidates, unused, err := chooseCandidates(identified, q, reserved)
	if err != nil {
		return api.SetupPlan{}, err
	}
	res, err := planPool(candidates, q)
	var refused *Refusal
	switch {
	case errors.As(err, &refused):
		return api.SetupPlan{}, api.Invalid(refused.Field, "%s%s", refused.Text, describeLeftOut(unused))
	case err != nil:
		return api.SetupPlan{}, err
	}
	byPath := map[string]api.Disk{}
	for _, d := range candidates {
		byPath[d.Path] = d
	}
	fillPlan(&p, res, byPath)
	for name, reason := range res.Unused {
		unused = append(unused, api.UnusedDisk{Disk: byPath[name], Reason: reason})
	}
	p.Unused = sortUnused(unused)
	p.Warnings = planWarnings(p, candidates)
	if slices.ContainsFunc(candidates, HoldsSeed) {
		p.Warnings = append(p.Warnings, "the machine holds a cloud image, which this plan replaces with a pool; to install a cloud image again, add --image")
	}
	p.DataWarnings = len(dataWarnings(p))
	return p, nil
}

// sortUnused orders the unused disks of a plan by path.
func sortUnused(unused []api.UnusedDisk) []api.UnusedDisk {
	slices.SortStableFunc(unused, func(a, b api.UnusedDisk) int { return comparePaths(a.Path, b.Path) })
	return unused
}

// planPool arranges the candidate disks into the pool that the setup request q asks for.
func planPool(candidates []api.Disk, q api.SetupRequest) (Result, error) {
	r := Request{Layout: q.Layout, Spares: q.Spares, Width: q.Width, devices: physicalDevices(candidates)}
	if q.NoCache {
		r.Cache = new(false)
	}
	for _, d := range candidates {
		r.Disks = append(r.Disks, Disk{Type: d.Transport, Name: d.Path, VID: d.Vendor, PID: d.Model, Size: d.Size, SolidState: d.SSD})
	}

	// The usual rules make the smaller disks logs or caches, but an operator who selects disks most likely
	// wants them all to store data. For ZFS, the usual rules are tried first all the same, and their result is
	// used if it is a redundant pool.
	storeOnAll := len(q.Disks) > 0 && q.Layout != "single"
	if q.Pool == api.Btrfs {
		r.allStorage = storeOnAll
		return planBtrfs(r)
	}
	if storeOnAll {
		if res, err := Plan(r); err == nil && res.Layout != "single" {
			return res, nil
		}
		r.allStorage = true
	}
	return Plan(r)
}

// describeLeftOut lists the disks that were left out and why, as the end of an error message.
func describeLeftOut(unused []api.UnusedDisk) string {
	var reasons []string
	disks := map[string][]string{}
	for _, u := range unused {
		if disks[u.Reason] == nil {
			reasons = append(reasons, u.Reason)
		}
		disks[u.Reason] = append(disks[u.Reason], describe(u.Disk))
	}
	var s strings.Builder
	for _, reason := range reasons {
		verb := "is left out"
		if len(disks[reason]) > 1 {
			verb = "are each left out"
		}
		fmt.Fprintf(&s, "; %s %s: %s", strings.Join(disks[reason], ", "), verb, reason)
	}
	return s.String()
}

// describe returns a disk's paths and label.
func describe(d api.Disk) string {
	paths := strings.Join(d.AllPaths(), " and ")
	if label := d.Describe(); label != d.Path {
		return paths + " (" + label + ")"
	}
	return paths
}

// checkRequest fills in defaults and rejects requests that no disks could satisfy.
func checkRequest(q *api.SetupRequest) error {
	if q.Pool == "" {
		// This package's rules are written for ZFS. The control plane does not rely on this default, but
		// fills in api.DefaultPool itself.
		q.Pool = api.ZFS
	}
	if q.Compression == "" {
		q.Compression = api.Compressions[0]
	}
	switch {
	case q.Pool != api.ZFS && q.Pool != api.Btrfs:
		return api.Invalid("pool", "%q is not one of zfs, btrfs", q.Pool)
	case q.Layout != "" && !slices.Contains(api.Layouts, q.Layout):
		return api.Invalid("layout", "%q is not one of %s", q.Layout, strings.Join(api.Layouts, ", "))
	case !slices.Contains(api.Compressions, q.Compression):
		return api.Invalid("disk_compress", "%q is not one of %s", q.Compression, strings.Join(api.Compressions, ", "))
	case q.Hostname != "" && !api.ValidHostname(q.Hostname):
		return api.Invalid("hostname", "%q is not a single RFC 1123 label", q.Hostname)
	case q.Pool != api.Btrfs:
		return nil
	case q.Layout != "" && q.Layout != "single" && q.Layout != "mirror":
		return api.Invalid("layout", "btrfs supports only single and mirror, not %s", q.Layout)
	case !slices.Contains(btrfsCompressions, q.Compression):
		return api.Invalid("disk_compress", "btrfs does not support %q; use one of %s",
			q.Compression, strings.Join(btrfsCompressions, ", "))
	case q.Spares != nil && *q.Spares > 0:
		return api.Invalid("spares", "btrfs has no spare disks; they require a zfs pool")
	case q.Width != nil:
		return api.Invalid("width", "a btrfs mirror spans all its disks, so width cannot be set")
	}
	return nil
}

// checkPools returns an error if any disk, used or not, holds a pool with muster's pool name, because a
// machine cannot have two pools with the same name. The exception is a pool that belongs to this
// machine, if mayRebuild allows replacing it.
func checkPools(serverUUID string, mayRebuild bool, disks []Identified, reserved []api.UnusedDisk) error {
	for _, d := range disks {
		for _, c := range d.Contents {
			if !isPool(c) {
				continue
			}
			whose := "without a stamp"
			if c.Stamp != "" {
				whose = "stamped by machine " + c.Stamp
			}
			switch owner := reservation(d.Disk, reserved); {
			case owner != "":
				return api.Problemf(api.CodeConflict, "disk %s holds another machine's pool '%s': %s", describe(d.Disk), c.Name, owner)
			case !isOwn(c, serverUUID):
				return api.Problemf(api.CodeConflict,
					"disk %s (%s) holds a pool '%s' (guid %s) %s: it does not belong to this machine; "+
						"remove the disk or erase it manually, then survey again",
					d.Path, d.Describe(), c.Name, c.GUID, whose)
			case !mayRebuild:
				return api.Problemf(api.CodeConflict,
					"disk %s (%s) holds this machine's own pool '%s' (guid %s): request a rebuild (--rebuild) to replace it",
					d.Path, d.Describe(), c.Name, c.GUID)
			}
		}
	}
	return nil
}

// checkForeign returns an error if a candidate disk holds a pool whose name is not api.PoolName.
// Setup never destroys a pool that it does not recognize, so an operator must exclude
// or erase the disk.
func checkForeign(d api.Disk) error {
	for _, c := range d.Contents {
		if c.Kind == ContentPool && c.Name != api.PoolName {
			return api.Problemf(api.CodeConflict,
				"disk %s (%s) belongs to a pool '%s' (guid %s) that is not this machine's: "+
					"exclude the disk, or erase it manually and survey again",
				d.Path, d.Describe(), c.Name, c.GUID)
		}
	}
	return nil
}

// planBtrfs plans a single disk, or one mirror of all storage disks. btrfs has no logs
// or caches, so those disks stay unused.
func planBtrfs(q Request) (Result, error) {
	if err := validateRequest(q); err != nil {
		return Result{}, err
	}
	r := Result{Unused: map[string]string{}}
	byRole, err := assignRoles(q, r.Unused)
	if err != nil {
		return Result{}, err
	}
	for _, d := range append(byRole.logs, byRole.cache...) {
		r.Unused[d.Name] = "btrfs does not support log or cache disks"
	}

	// One physical device can appear as several disks, and btrfs may put the two copies of a block on any
	// two disks. Use only one disk of each physical device, so that both copies never fail together.
	devices := groupByDevice(byRole.storage, q.devices)
	storage := devices.largestDisks()
	devices.leaveOutOtherDisks(&r)

	r.Layout = q.Layout
	if r.Layout == "" {
		r.Layout = "mirror"
		if len(storage) == 1 {
			r.Layout = "single"
		}
	}
	if r.Layout == "single" {
		err := buildSingle(&r, storage, q)
		return r, err
	}
	if len(storage) < 2 {
		return Result{}, devices.explain(refuse("layout", "at least 2 disks are required for mirroring"))
	}
	var sum int64
	for _, d := range storage {
		sum += d.Size
	}
	r.VDevs = []VDev{{"mirror", storage}}
	// Each block is stored on two disks, so the largest disk's excess over the sum of
	// the others is unusable.
	r.Capacity = min(sum/2, sum-storage[len(storage)-1].Size)
	return r, nil
}

// fillPlan copies the layout r into p, and replaces each device with the full disk from byPath.
func fillPlan(p *api.SetupPlan, r Result, byPath map[string]api.Disk) {
	disks := func(ds []Device) []api.Disk {
		var all []api.Disk
		for _, d := range ds {
			all = append(all, byPath[d.Name])
		}
		return all
	}
	for _, v := range r.VDevs {
		p.VDevs = append(p.VDevs, api.VDev{Type: v.Type, Disks: disks(v.Devices)})
	}
	p.Layout, p.Capacity = r.Layout, r.Capacity
	p.Spares, p.Logs, p.Cache = disks(r.Spares), disks(r.Logs), disks(r.Cache)
}
