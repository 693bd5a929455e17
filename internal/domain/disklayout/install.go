package disklayout

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// RealizeInstall is Realize for a cloud image that needs a disk of at least size bytes. The
// plan has one disk, and the caller adds the image.
func RealizeInstall(serverUUID, serial string, disks []api.Disk, q api.SetupRequest, size int64, reserved ...api.UnusedDisk) (api.SetupPlan, error) {
	if err := checkInstallRequest(q); err != nil {
		return api.SetupPlan{}, err
	}
	identified := Identify(disks)
	if err := checkPools(serverUUID, q.Rebuild, identified, reserved); err != nil {
		return api.SetupPlan{}, err
	}
	candidates, unused, err := usableDisks(identified, q, reserved)
	if err != nil {
		return api.SetupPlan{}, err
	}
	if len(candidates) == 0 {
		return api.SetupPlan{}, api.Invalid("disks", "the machine has no disk for the image%s", describeLeftOut(unused))
	}
	// With the system disk failing or reserved, the only candidate could be a data disk.
	hasOthers := len(q.Disks) == 0 && slices.ContainsFunc(unused, func(u api.UnusedDisk) bool { return !u.Removable })
	target, err := chooseTarget(candidates, size, hasOthers)
	if err != nil {
		return api.SetupPlan{}, err
	}
	for _, d := range candidates {
		if d.Path != target.Path {
			unused = append(unused, api.UnusedDisk{Disk: d, Reason: "the image is written to one disk only"})
		}
	}
	if i := slices.IndexFunc(unused, func(u api.UnusedDisk) bool { return HoldsSeed(u.Disk) }); i >= 0 {
		return api.SetupPlan{}, api.Problemf(api.CodeConflict,
			"disk %s holds an earlier installation, whose boot loader and cloud-init seed would conflict with the new ones; install to that disk, or erase or remove it first", describe(unused[i].Disk))
	}
	p := api.SetupPlan{
		ServerUUID: serverUUID, Serial: serial, Hostname: q.Hostname, Rebuild: q.Rebuild,
		Layout: "single", VDevs: []api.VDev{{Disks: []api.Disk{target}}}, Unused: sortUnused(unused),
	}
	p.Warnings = slices.Concat(dataWarnings(p), identityWarnings(p))
	return p, checkForeign(target)
}

func checkInstallRequest(q api.SetupRequest) error {
	for _, option := range []struct {
		field string
		set   bool
	}{
		{"pool", q.Pool != ""}, {"layout", q.Layout != "" && q.Layout != "single"}, {"spares", q.Spares != nil},
		{"width", q.Width != nil}, {"no_cache", q.NoCache}, {"disk_compress", q.Compression != ""},
	} {
		if option.set {
			return api.Invalid(option.field, "applies only to a pool, and a cloud image is written to one disk as it is; leave it out")
		}
	}
	switch {
	case len(q.Disks) > 1:
		return api.Invalid("disks", "a cloud image is written to one disk; select only one")
	case q.Hostname != "" && !api.ValidHostname(q.Hostname):
		return api.Invalid("hostname", "%q is not a single RFC 1123 label", q.Hostname)
	}
	return nil
}

// chooseTarget returns the disk of an earlier installation, or the only disk, or the smallest
// that fits if all are empty. It never guesses which of several disks holds data worth keeping.
// hasOthers means that the machine has disks besides the candidates, and none was selected.
func chooseTarget(candidates []api.Disk, size int64, hasOthers bool) (api.Disk, error) {
	if seeded := slices.DeleteFunc(slices.Clone(candidates), func(d api.Disk) bool { return !HoldsSeed(d) }); len(seeded) > 0 {
		candidates, hasOthers = seeded, false
	}
	candidates = slices.SortedStableFunc(slices.Values(candidates), func(a, b api.Disk) int {
		return cmp.Or(cmp.Compare(a.Size, b.Size), comparePaths(a.Path, b.Path))
	})
	smallest := slices.IndexFunc(candidates, func(d api.Disk) bool { return d.Size >= size && d.SectorSize == 0 })
	switch d := candidates[len(candidates)-1]; {
	case smallest >= 0:
	case d.Size >= size:
		return d, api.Invalid("disks", "disk %s has %d-byte sectors, but cloud images need 512-byte sectors; use another disk, or reformat this one", describe(d), d.SectorSize)
	default:
		return d, api.Invalid("disks", "disk %s is too small: it has %d MiB, and the image needs %d MiB with cloud-init's seed; use a larger disk or a smaller image",
			describe(d), d.Size>>20, (size+1<<20-1)>>20)
	}
	if (len(candidates) > 1 || hasOthers) && slices.ContainsFunc(candidates, func(d api.Disk) bool { return len(d.Contents) > 0 }) {
		var choices []string
		for _, d := range candidates {
			state := "empty"
			if len(d.Contents) > 0 {
				state = "holds data"
			}
			choices = append(choices, fmt.Sprintf("%s, %s, %s", describe(d), display.Size(d.Size), state))
		}
		return api.Disk{}, api.Invalid("disks", "the machine has several disks, and not all are empty; select the one to overwrite (--disks): %s", strings.Join(choices, "; "))
	}
	return candidates[smallest], nil
}

// HoldsSeed reports whether a disk has a file system that cloud-init takes for a NoCloud seed.
func HoldsSeed(d api.Disk) bool {
	return slices.ContainsFunc(d.Contents, func(c api.Content) bool {
		return (c.Kind == "fat" || c.Kind == "iso9660") && strings.EqualFold(c.Name, "cidata")
	})
}
