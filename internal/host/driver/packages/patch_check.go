package packages

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/turncheck"
)

// This file reads what package turncheck needs to know about the updates that a patch has prepared.

// check returns whether the planned updates are downloaded, in the versions that the rollout has chosen, and
// whether they fit. It downloads what is missing.
func (r *patchRun) check() api.TurnCheck {
	c := turncheck.Check{Accepted: r.Accepted}
	if r.IsUnfinished() || r.plan.Rollout == "" {
		c.Unchecked(api.RequireDownloads, "the patch first completes an interrupted run of dpkg")
		return c.TurnCheck
	}
	pending, out, err := r.completeDownloads()
	c.Downloads(err)
	if err == nil && len(pending) > 0 {
		r.checkRoom(&c, pending, out)
	}
	return c.TurnCheck
}

// checkRoom adds to c whether the pending updates fit. out is the output of their download.
func (r *patchRun) checkRoom(c *turncheck.Check, pending []api.PackageUpdate, out string) {
	if r.name != "apt" {
		c.Unchecked(api.RequireRoom, "%s checks that only when it installs", r.name)
		return
	}
	removed := r.findNamedKernels()
	usr := r.measure("/usr", removed, "usr/lib/modules/%s")
	if kernels := r.readKernels(); len(kernels.Installed) > 0 {
		// A new kernel takes about as much as the newest one. Any update may rebuild an initramfs beside the old file.
		boot := r.measure("/boot", removed, "boot/*-%s")
		initramfs, _ := r.initramfsOf(kernels.Newest)
		boot.Margin = r.sizeOf(initramfs)
		boot.Needed = int64(r.countNewKernels(pending)) * r.sizeOf("boot/*-"+kernels.Newest)
		c.Room(boot)
		usr.Freed += boot.Freed // apt's figure includes the files that go to /boot, which may be on the same file system
	}
	usr.Needed = parseAptGrowth(out)
	c.Room(usr)
}

// completeDownloads returns the updates that are left to install, and the output of their download.
func (r *patchRun) completeDownloads() (pending []api.PackageUpdate, out string, err error) {
	if r.plan.Finished {
		return nil, "", nil
	}
	if err := r.dropRemoved(); err != nil {
		return nil, "", err
	}
	if err := r.adjustPlan(); err != nil {
		return nil, "", err
	}
	pending, _, err = r.pendingUpdates()
	if err != nil {
		return nil, "", err
	}
	if len(pending) == 0 {
		return nil, "", nil
	}
	out, err = r.run(r.manager, r.command(pending, r.download...))
	return pending, out, explainPatchFailure("download its updates", err, out)
}

// countNewKernels returns how many kernels the updates add to those that are installed.
func (r *patchRun) countNewKernels(updates []api.PackageUpdate) (count int) {
	// The error is ignored, because adjustPlan has just run the same simulation.
	_ = r.query(r.manager, r.command(updates, "--simulate"), " ", func(fields []string) {
		u, _ := parseAptInstall(fields)
		if u.Installed == "" && namesKernel(u.Name) && !isKernelMetapackage(u.Name) {
			count++
		}
	})
	return count
}

// measure returns the room below dir. files is a pattern for what a kernel has there, with %s for its release.
func (r *patchRun) measure(dir string, removed []oldKernel, files string) turncheck.Room {
	room := turncheck.Room{Dir: dir}
	var st unix.Statfs_t
	if err := unix.Statfs(filepath.Join(r.root, dir), &st); err != nil {
		room.Err = fmt.Errorf("cannot read the free space of %s: %w", dir, err)
	}
	room.Free = int64(st.Bfree) * int64(st.Bsize) // the package manager may use the blocks that are reserved for root
	for _, k := range removed {
		room.Freed += r.sizeOf(fmt.Sprintf(files, k.release))
	}
	return room
}

// sizeOf returns the size of the files that match the pattern, or are below a directory that does. It leaves
// out what it cannot read.
func (p *Driver) sizeOf(pattern string) (size int64) {
	for _, path := range p.glob(pattern) {
		_ = filepath.Walk(path, func(_ string, info fs.FileInfo, err error) error {
			if err == nil && info.Mode().IsRegular() {
				size += info.Size()
			}
			return nil
		})
	}
	return size
}

var aptGrowth = regexp.MustCompile(`After this operation, ([\d.]+) ([kMGT]?)B of additional`)

// parseAptGrowth returns the additional bytes that an installation takes according to apt's output, or 0.
func parseAptGrowth(out string) int64 {
	match := aptGrowth.FindStringSubmatch(out)
	if match == nil {
		return 0
	}
	exponent := strings.NewReplacer("k", "e3", "M", "e6", "G", "e9", "T", "e12").Replace(match[2])
	size, _ := strconv.ParseFloat(match[1]+exponent, 64)
	return int64(size)
}
