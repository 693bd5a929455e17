package storage

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/ondisk"
)

// unfinishedMark is a ZFS property that holds the machine's UUID from the moment the pool is created. The
// regular mark of the pool's owner, api.StampProperty on the dataset zones/var, is written only later. With
// unfinishedMark, a pool from an interrupted setup can be told from one that muster did not create.
const unfinishedMark = "org.muster:server_uuid"

// zfs manages pools with the zpool and zfs tools of OpenZFS or of zfs-fuse, which
// supports fewer options.
type zfs struct {
	m    *PoolManager
	fuse bool
}

func newZFS(m *PoolManager) (*zfs, error) {
	if _, err := os.Stat("/sys/module/zfs"); err == nil {
		return &zfs{m, false}, nil
	}
	z := &zfs{m, true}
	return z, z.startFuse()
}

// ZFS returns the implementation of ZFS that this machine can run now. An image's
// OpenZFS does not count if its kernel modules failed to load.
func (m *PoolManager) ZFS() *api.ZFSImplementation {
	if hardware.Exists(m.Sys, "module/zfs") {
		// Drop Debian's revision, which follows a dash.
		version, _, _ := strings.Cut(hardware.ReadAttribute(m.Sys, "module/zfs/version"), "-")
		return &api.ZFSImplementation{Name: api.OpenZFS, Version: version}
	}
	if _, err := exec.LookPath("zfs-fuse"); err == nil {
		return &api.ZFSImplementation{Name: api.ZFSFuse}
	}
	return &api.ZFSImplementation{Name: api.NoZFS}
}

// startFuse starts the zfs-fuse daemon unless it is running. The daemon outlives this
// program, because it holds the pools.
func (z *zfs) startFuse() error {
	if _, err := z.m.run("zpool", "list"); err == nil {
		return nil
	}
	daemon, err := exec.LookPath("zfs-fuse")
	if err != nil {
		return errors.New("this machine is not running ZFS; boot it with an image built with muster image build --zfs openzfs, and with Secure Boot off")
	}
	for _, d := range []string{"/var/run/zfs", "/var/run/lock/zfs", "/var/lock/zfs"} {
		if err := os.MkdirAll(d, 0o755); err != nil {
			return fmt.Errorf("starting zfs-fuse: %w", err)
		}
	}
	cmd := exec.Command(daemon, "--no-daemon")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("starting zfs-fuse: %w", err)
	}
	go cmd.Wait() // reap the daemon if it exits first
	for range 100 {
		if _, err = z.m.run("zpool", "list"); err == nil {
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
	return fmt.Errorf("zfs-fuse is not responding: %w", err)
}

// linkDisks returns a new directory with links to the disks that hold ZFS data, and to their partitions.
// "zpool import" searches that directory instead of /dev, and so opens no other devices.
func (z *zfs) linkDisks() (string, error) {
	dir := filepath.Join(z.m.Run, "disks")
	if err := os.RemoveAll(dir); err != nil {
		return "", err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	for _, d := range z.m.surveyed {
		// Compare only the prefix, because the Kind of a spare or cache disk also begins with ContentPool.
		isZFS := func(c api.Content) bool { return strings.HasPrefix(c.Kind, disklayout.ContentPool) }
		if !slices.ContainsFunc(d.Contents, isZFS) {
			continue
		}
		names, _ := filepath.Glob(d.Path + "*")
		for _, n := range names {
			if n != d.Path && !partitionOf(n, d.Path) { // sda* also matches sdaa
				continue
			}
			if err := os.Symlink(n, filepath.Join(dir, filepath.Base(n))); err != nil && !errors.Is(err, os.ErrExist) {
				return "", err
			}
		}
	}
	return dir, nil
}

// importedGUID returns the GUID of the imported pool that has muster's pool name, or "" if there is none.
func (z *zfs) importedGUID() (guid string, err error) {
	out, err := z.m.run("zpool", "list", "-H", "-o", "name,guid")
	for line := range strings.Lines(out) {
		if f := strings.Fields(line); len(f) == 2 && f[0] == api.PoolName {
			return f[1], nil
		}
	}
	return "", err
}

// importPool imports a pool by GUID. With inspect set, the pool is left unmounted and
// read-only where the implementation supports that.
func (z *zfs) importPool(guid string, inspect bool) error {
	dir, err := z.linkDisks()
	if err != nil {
		return err
	}
	args := []string{"import", "-d", dir, "-o", "cachefile=none"}
	if inspect {
		args = append(args, "-R", filepath.Join(z.m.Run, "look"))
	}
	if !z.fuse {
		args = append(args, "-N")
		if inspect {
			args = append(args, "-o", "readonly=on")
		}
	}
	_, err = z.m.run("zpool", append(args, guid)...)
	return err
}

// readStamp returns the UUID of the machine that owns the imported pool. It comes from
// the property set locally on zones/var or, for an unfinished setup, from
// unfinishedMark.
func (z *zfs) readStamp() string {
	places := []struct{ property, dataset string }{
		{api.StampProperty, api.PoolName + "/var"},
		{unfinishedMark, api.PoolName},
	}
	for _, at := range places {
		out, err := z.m.run("zfs", "get", "-H", "-o", "value,source", at.property, at.dataset)
		if err != nil {
			continue // the dataset may not exist yet
		}
		f := strings.Fields(out)
		if len(f) != 2 || f[1] != "local" {
			continue // the property is not set on this very dataset
		}
		if uuid, err := api.ParseUUID(f[0]); err == nil {
			return uuid
		}
	}
	return ""
}

// findPools returns the ZFS pools named api.PoolName that are on the given disks. To read the owner of
// a pool that is not imported, it imports that pool briefly for inspection.
func (z *zfs) findPools(disks []api.Disk) ([]agent.Pool, error) {
	imported, err := z.importedGUID()
	if err != nil {
		return nil, err
	}
	var all []agent.Pool
	for _, guid := range poolGUIDs(disks, disklayout.ContentPool) {
		p := agent.Pool{Kind: api.ZFS, Name: api.PoolName, GUID: guid, Imported: guid == imported}
		if p.Imported {
			p.Stamp = z.readStamp()
		} else if err := z.importPool(guid, true); err != nil {
			z.m.Log.Warn("cannot inspect pool; treating it as foreign", "pool", p.Name, "guid", guid, "reason", err)
		} else {
			p.Stamp = z.readStamp()
			if _, err := z.m.run("zpool", "export", api.PoolName); err != nil {
				return nil, err
			}
		}
		all = append(all, p)
	}
	return all, nil
}

// poolGUIDs returns the distinct GUIDs of the pools of the given kind on the disks that are named
// api.PoolName.
func poolGUIDs(disks []api.Disk, kind string) []string {
	var all []string
	for _, d := range disks {
		for _, c := range d.Contents {
			if c.Kind == kind && c.Name == api.PoolName && !slices.Contains(all, c.GUID) {
				all = append(all, c.GUID)
			}
		}
	}
	return all
}

func (z *zfs) dryRun(p api.SetupPlan) error {
	supported := api.ZFSImplementation{Name: api.ZFSFuse}.Compressions()
	if z.fuse && !slices.Contains(supported, p.Compression) {
		return fmt.Errorf("this image's ZFS (zfs-fuse) does not support compression %s; use one of %s",
			p.Compression, strings.Join(supported, ", "))
	}
	// -n writes nothing. -f ignores the contents that Wipe will erase, which have
	// already been checked against the approval.
	_, err := z.m.run("zpool", append([]string{"create", "-n", "-f"}, z.createArgs(p)...)...)
	return err
}

// createArgs returns the arguments of zpool create, without -n or -f.
func (z *zfs) createArgs(p api.SetupPlan) []string {
	args := []string{"-o", "cachefile=none", "-m", "none", "-O", "atime=off", "-O", "compression=" + p.Compression,
		"-O", unfinishedMark + "=" + p.ServerUUID}
	if !z.fuse {
		// 4 KiB blocks let any disk replace any other. The features of OpenZFS 2.1 let
		// the node move between images of every supported Debian release, in both directions.
		args = append(args, "-o", "ashift=12", "-o", "compatibility=openzfs-2.1-linux")
	}
	args = append(args, api.PoolName)
	add := func(word string, ds []api.Disk) {
		if word != "" && len(ds) > 0 {
			args = append(args, word)
		}
		for _, d := range ds {
			args = append(args, d.Path)
		}
	}
	for _, v := range p.VDevs {
		add(v.Type, v.Disks)
	}
	add("spare", p.Spares)
	add("log", p.Logs)
	add("cache", p.Cache)
	return args
}

// create creates the pool. It checks itself that the disks are blank, because it may have to pass -f,
// which turns off zpool's own check.
func (z *zfs) create(p api.SetupPlan) error {
	args := []string{"create"}
	for _, d := range p.Members() {
		left, err := ondisk.ReadContents(d.Path, d.Size)
		if err != nil {
			return err
		}
		if len(left) > 0 {
			return fmt.Errorf("%s (%s) still contains %s", d.Path, d.Describe(), disklayout.DescribeContent(left[0]))
		}
	}
	if hasUnequalDisks(p) { // zpool requires -f for disks of unequal size
		args = append(args, "-f")
	}
	create := func() error {
		_, err := z.m.run("zpool", append(args, z.createArgs(p)...)...)
		return err
	}
	if z.fuse {
		return create()
	}
	return z.m.withUdev(create)
}

func hasUnequalDisks(p api.SetupPlan) bool {
	for _, v := range p.VDevs {
		for _, d := range v.Disks {
			if d.Size != v.Disks[0].Size {
				return true
			}
		}
	}
	return false
}

// stamp creates and mounts zones/var, with the machine's UUID as a property that marks the pool's owner.
func (z *zfs) stamp(p api.SetupPlan) error {
	if err := os.MkdirAll(z.m.VarDir(), 0o755); err != nil {
		return err
	}
	if err := z.createDataset(api.PoolName+"/var", z.m.VarDir(), "-o", api.StampProperty+"="+p.ServerUUID); err != nil {
		return err
	}
	_, err := z.m.run("zfs", "mount", api.PoolName+"/var")
	return err
}

// createDataset creates an unmounted file system. On OpenZFS it enables POSIX ACLs, which
// journald and container images use.
func (z *zfs) createDataset(fs, dir string, options ...string) error {
	args := append([]string{"create", "-o", "canmount=noauto", "-o", "mountpoint=" + dir}, options...)
	if !z.fuse {
		args = append(args, "-o", "acltype=posixacl", "-o", "xattr=sa")
	}
	_, err := z.m.run("zfs", append(args, fs)...)
	return err
}

// importOwnPool imports pool p if no pool is imported yet. It then checks that the imported pool is p,
// and is marked with this machine's UUID. If not, it exports the pool and returns an error.
func (z *zfs) importOwnPool(p agent.Pool) error {
	guid, err := z.importedGUID()
	if err != nil {
		return err
	}
	if guid == "" {
		if z.m.surveyed == nil {
			if _, err := z.m.Disks(); err != nil {
				return err
			}
		}
		if err := z.importPool(p.GUID, false); err != nil {
			return err
		}
		guid = p.GUID
	}
	stamp := z.readStamp()
	isOurs := stamp != "" && api.SameUUID(stamp, z.m.UUID)
	if guid != p.GUID || !isOurs {
		z.m.run("zpool", "export", api.PoolName)
		return fmt.Errorf("pool '%s' (guid %s) has the unexpected stamp %q", api.PoolName, guid, stamp)
	}
	return nil
}

func (z *zfs) destroy(p agent.Pool) error {
	if err := z.importOwnPool(p); err != nil {
		return err
	}
	_, err := z.m.run("zpool", "destroy", api.PoolName)
	return err
}

func (z *zfs) open(p agent.Pool) error {
	if err := z.importOwnPool(p); err != nil {
		return err
	}
	if err := z.mount(api.PoolName+"/var", z.m.VarDir()); err != nil {
		// The mount fails if an interrupted setup never created zones/var. Export the pool again, because
		// OpenZFS keeps the disks of an imported pool busy, so that the next setup could not use them.
		return errors.Join(err, z.close(p.GUID))
	}
	return nil
}

func (z *zfs) close(string) error {
	guid, err := z.importedGUID()
	if err != nil {
		return err
	}
	if guid == "" {
		return nil // no pool is imported
	}
	// isMounted fails if an interrupted setup never created zones/var. There is then nothing to unmount.
	if mounted, _ := z.isMounted(api.PoolName + "/var"); mounted {
		if _, err := z.m.run("zfs", "unmount", api.PoolName+"/var"); err != nil {
			return err
		}
	}
	_, err = z.m.run("zpool", "export", api.PoolName)
	syscall.Sync()
	return err
}

func (z *zfs) EnsureRoot(name string) (string, error) {
	dir := z.m.rootDir(name)
	fs := api.PoolName + "/" + rootsName + "/" + name
	if _, err := z.m.run("zfs", "list", "-H", "-o", "name", fs); err != nil {
		if err := z.createDataset(fs, dir, "-p"); err != nil {
			return "", err
		}
	}
	return dir, z.mount(fs, dir)
}

func (z *zfs) RootNames() (names []string, err error) {
	out, err := z.m.run("zfs", "list", "-H", "-o", "name", "-r", api.PoolName)
	for fs := range strings.FieldsSeq(out) {
		if name, ok := strings.CutPrefix(fs, api.PoolName+"/"+rootsName+"/"); ok && !strings.ContainsAny(name, "/@") {
			names = append(names, name)
		}
	}
	return names, err
}

func (z *zfs) removeRoot(name string) (err error) {
	// zfs-fuse 0.7 releases a file system only some time after zfs destroy has unmounted it, and fails until then.
	const attempts, pause = 20, 500 * time.Millisecond
	for range attempts {
		if _, err = z.m.run("zfs", "destroy", api.PoolName+"/"+rootsName+"/"+name); err == nil {
			return nil
		}
		time.Sleep(pause)
	}
	return err
}

func (z *zfs) isMounted(fs string) (bool, error) {
	out, err := z.m.run("zfs", "get", "-H", "-o", "value", "mounted", fs)
	return strings.TrimSpace(out) == "yes", err
}

// mount mounts the dataset fs, unless it is mounted. dir is the dataset's configured mount point.
func (z *zfs) mount(fs, dir string) error {
	mounted, err := z.isMounted(fs)
	if err != nil {
		return err
	}
	if mounted {
		return nil
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	_, err = z.m.run("zfs", "mount", fs)
	return err
}
