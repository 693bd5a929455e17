package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/sys/atomicfile"
)

// btrfs manages a pool that is a single btrfs file system. The file system's label, "zones:UUID", holds both the
// pool's name and the UUID of the machine that owns it (the stamp). mkfs writes the label, so even an
// interrupted setup leaves no pool without an owner.
// The UUID is also written to stampFile once the subvolume zones/var exists.
type btrfs struct{ m *PoolManager }

const stampFile = "muster-host/server_uuid"

func (b *btrfs) findPools(disks []api.Disk) ([]agent.Pool, error) {
	var all []agent.Pool
	for _, d := range disks {
		for _, c := range d.Contents {
			known := slices.ContainsFunc(all, func(p agent.Pool) bool { return p.GUID == c.GUID })
			if c.Kind == disklayout.ContentBtrfs && c.Name == api.PoolName && !known {
				all = append(all, agent.Pool{Kind: api.Btrfs, Name: c.Name, GUID: c.GUID, Stamp: c.Stamp, Imported: b.isMounted()})
			}
		}
	}
	return all, nil
}

func (b *btrfs) mountPoint() string { return filepath.Join(b.m.Root, api.PoolName) }

// isMounted reports whether a btrfs file system is mounted at the pool directory.
func (b *btrfs) isMounted() bool {
	all, _ := hardware.ReadMounts(b.m.Proc)
	return slices.ContainsFunc(all, func(m hardware.Mount) bool {
		return m.Path == b.mountPoint() && m.Filesystem == "btrfs"
	})
}

// btrfsCompress maps the compression names of a setup plan to those of btrfs.
var btrfsCompress = map[string]string{"on": "zstd", "zstd": "zstd", "gzip": "zlib", "off": ""}

func (b *btrfs) dryRun(p api.SetupPlan) error {
	if _, ok := btrfsCompress[p.Compression]; !ok {
		return fmt.Errorf("btrfs does not support compression %s", p.Compression)
	}
	if _, err := btrfsProfile(p); err != nil {
		return err
	}
	if _, err := exec.LookPath("mkfs.btrfs"); err != nil {
		return errors.New("mkfs.btrfs is not in this image")
	}
	known, _ := fs.ReadFile(b.m.Proc, "filesystems") // an unreadable list counts as lacking btrfs
	if !strings.Contains(string(known), "\tbtrfs\n") {
		return errors.New("this kernel does not support btrfs")
	}
	return nil
}

// btrfsProfile returns the options of mkfs.btrfs that select the redundancy of data and metadata for a plan.
func btrfsProfile(p api.SetupPlan) ([]string, error) {
	switch {
	case len(p.Spares)+len(p.Logs)+len(p.Cache) > 0 || len(p.VDevs) != 1:
		// Only ZFS has such layouts.
	case p.VDevs[0].Type == "mirror" && len(p.VDevs[0].Disks) > 1:
		return []string{"-d", "raid1", "-m", "raid1"}, nil
	case p.VDevs[0].Type == "" && len(p.VDevs[0].Disks) == 1:
		return []string{"-d", "single", "-m", "dup"}, nil
	}
	return nil, errors.New("btrfs pools support only the single and mirror layouts")
}

func (b *btrfs) create(p api.SetupPlan) error {
	args, err := btrfsProfile(p)
	if err != nil {
		return err
	}
	args = append([]string{"-q", "-L", ondisk.BtrfsPoolLabel(p.ServerUUID)}, args...)
	for _, d := range p.Members() {
		device := d.Path
		if p.LocalBoot {
			if device, err = b.m.partitionForBoot(d, p.ServerUUID); err != nil {
				return err
			}
		}
		args = append(args, device)
	}
	_, err = b.m.run("mkfs.btrfs", args...) // no -f, so that mkfs rejects disks that are not blank
	return err
}

// mount mounts the btrfs file system on the given disks. It lists them all because
// there is no udev to register them with the kernel.
func (b *btrfs) mount(paths []string) error {
	if len(paths) == 0 {
		return errors.New("none of the pool's disks is present")
	}
	if err := os.MkdirAll(b.mountPoint(), 0o755); err != nil {
		return err
	}
	options := "device=" + strings.Join(paths, ",device=")
	err := unix.Mount(paths[0], b.mountPoint(), "btrfs", unix.MS_NOATIME, options)
	if err == nil {
		return nil
	}
	if b.m.needsAllDisks {
		return fmt.Errorf("mounting the btrfs on %s, which may lack a disk: %w", strings.Join(paths, ", "), err)
	}
	// A disk may be missing. The kernel allows a degraded mount only if all data is on
	// the remaining disks.
	if unix.Mount(paths[0], b.mountPoint(), "btrfs", unix.MS_NOATIME, options+",degraded") == nil {
		b.m.Log.Warn("mounted the pool with missing disks", "there", strings.Join(paths, ", "), "reason", err)
		return nil
	}
	return fmt.Errorf("mounting the btrfs on %s: %w", strings.Join(paths, ", "), err)
}

// stamp mounts the new pool, creates zones/var, and writes the machine's UUID there to mark the pool's owner.
func (b *btrfs) stamp(p api.SetupPlan) error {
	var paths []string
	for _, d := range p.Members() {
		paths = append(paths, poolDevice(d))
	}
	if err := b.mount(paths); err != nil {
		return err
	}
	// New files, directories and subvolumes inherit the compression property, so it is set on the
	// top-level directory while that is still empty.
	if c := btrfsCompress[p.Compression]; c != "" {
		if err := unix.Setxattr(b.mountPoint(), "btrfs.compression", []byte(c), 0); err != nil {
			return fmt.Errorf("enabling compression: %w", err)
		}
	}
	if err := createSubvolume(b.m.VarDir()); err != nil {
		return err
	}
	return atomicfile.Replace(filepath.Join(b.m.VarDir(), stampFile), []byte(p.ServerUUID+"\n"), 0o644)
}

func (b *btrfs) EnsureRoot(name string) (string, error) {
	dir := b.m.rootDir(name)
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}
	if err := os.MkdirAll(filepath.Dir(dir), 0o755); err != nil {
		return "", err
	}
	return dir, createSubvolume(dir)
}

func (b *btrfs) RootNames() (names []string, err error) {
	entries, err := os.ReadDir(b.m.rootDir(""))
	if os.IsNotExist(err) {
		return nil, nil
	}
	for _, e := range entries {
		if e.IsDir() {
			names = append(names, e.Name())
		}
	}
	return names, err
}

func (b *btrfs) removeRoot(name string) error {
	const destroy = 0x5000940f // BTRFS_IOC_SNAP_DESTROY
	return changeSubvolume("deleting", destroy, b.m.rootDir(name))
}

// createSubvolume creates a subvolume at path on a mounted btrfs file system.
func createSubvolume(path string) error {
	const create = 0x5000940e // BTRFS_IOC_SUBVOL_CREATE
	return changeSubvolume("creating", create, path)
}

// changeSubvolume makes an ioctl call that takes a subvolume's name. action describes the call for the error.
func changeSubvolume(action string, call uintptr, path string) error {
	dir, name := filepath.Split(path)
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	var args struct {
		fd   int64
		name [4088]byte
	}
	copy(args.name[:], name)
	if err := btrfsCall(d, call, unsafe.Pointer(&args)); err != nil {
		return fmt.Errorf("%s subvolume %s: %w", action, name, err)
	}
	return nil
}

// memberDisks returns the disks of the file system with this GUID.
func (b *btrfs) memberDisks(guid string) ([]api.Disk, error) {
	if b.m.surveyed == nil { // Disks scans the disks, and stores the result in this field
		if _, err := b.m.Disks(); err != nil {
			return nil, err
		}
	}
	var all []api.Disk
	for _, d := range b.m.surveyed {
		if slices.ContainsFunc(d.Contents, func(c api.Content) bool { return c.Kind == disklayout.ContentBtrfs && c.GUID == guid }) {
			all = append(all, d)
		}
	}
	return all, nil
}

// open mounts the pool, and verifies that it belongs to this machine.
func (b *btrfs) open(p agent.Pool) error {
	ds, err := b.memberDisks(p.GUID)
	if err != nil {
		return err
	}
	if !b.isMounted() {
		var paths []string
		for _, d := range ds {
			paths = append(paths, poolDevice(d))
		}
		if err := b.mount(paths); err != nil {
			return err
		}
	}
	stamp, err := os.ReadFile(filepath.Join(b.m.VarDir(), stampFile))
	if err != nil {
		b.close("")
		return fmt.Errorf("checking the pool's stamp: %w", err)
	}
	if !api.SameUUID(strings.TrimSpace(string(stamp)), b.m.UUID) {
		b.close("")
		return fmt.Errorf("checking the pool's stamp: found stamp %.40q, which is not this machine's", stamp)
	}
	return nil
}

func (b *btrfs) close(string) error {
	if !b.isMounted() {
		return nil
	}
	interruptScrub(b.mountPoint())
	if err := unix.Unmount(b.mountPoint(), 0); err != nil {
		return fmt.Errorf("unmounting %s: %w", b.mountPoint(), err)
	}
	unix.Sync()
	return nil
}

// destroy wipes every disk of the file system, including disks that are not in the new
// plan. A leftover disk would still look like this machine's pool.
func (b *btrfs) destroy(p agent.Pool) error {
	if err := b.close(""); err != nil {
		return err
	}
	ds, err := b.memberDisks(p.GUID)
	if err != nil {
		return err
	}
	for _, d := range ds {
		if err := b.m.wipe(d); err != nil {
			return fmt.Errorf("clearing %s (%s): %w", d.Path, d.Describe(), err)
		}
	}
	return nil
}
