// Package linux implements the agent's drivers for Linux. It reads sysfs and
// superblocks, sets the clock, configures the network, creates and imports pools, acts
// as PID 1 in an initrd, and applies files, packages, services, containers and disks.
//
// The package makes no decisions; those belong to package agent. It must never write to
// a raw disk except in Wipe and Create, on the disks passed to them, and to the EFI
// partitions that it made for this machine. It must never trust the
// contents of a disk, and never follow a symbolic link on the way to a declared path.
package linux

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/vm"
	"muster.internal/internal/proto/setup"
)

// A Machine is the local machine. Create one with New. Tests substitute other file
// systems and roots.
type Machine struct {
	// IsErasing, if set, reports whether a disk must not be read: a drive that is erasing itself
	// may answer only when it has finished.
	IsErasing func(api.Disk) bool
	// DiskKeys is nil in a process that is not a quorum member, where encrypted disks stay locked.
	DiskKeys DiskKeys
	// Guests is nil in a process that takes no part in migrations.
	Guests *vm.Host

	Log *slog.Logger
	// Sys and Proc are /sys and /proc; Dev is the path of /dev.
	Sys, Proc fs.FS
	Dev       string
	// Root is the directory under which the pool is mounted, as in Root/zones/var.
	Root string
	// Run is the directory for files that last until the next boot.
	Run string
	// UUID overrides the firmware's UUID.
	UUID string
	// Key is the private key generated for this boot.
	Key []byte

	surveyed []api.Disk // result of the last disk scan, used to find pools and their members
}

// New returns the machine that this program runs on.
func New(log *slog.Logger) *Machine {
	return &Machine{Log: log, Sys: os.DirFS("/sys"), Proc: os.DirFS("/proc"), Dev: "/dev", Root: "/", Run: "/run/muster-host"}
}

var _ agent.SetupDriver = (*Machine)(nil)
var _ agent.PoolOpener = (*Machine)(nil)

// A poolDriver creates and opens pools of one kind. It works only on the pool named
// api.PoolName.
type poolDriver interface {
	// findPools returns the pools of this kind on the disks, each with the UUID of the
	// machine that owns it (its stamp).
	findPools(disks []api.Disk) ([]agent.Pool, error)
	dryRun(p api.SetupPlan) error
	destroy(p agent.Pool) error
	create(p api.SetupPlan) error
	stamp(p api.SetupPlan) error
	open(p agent.Pool) error
	close(guid string) error
	// ensureRoot creates the named root file system if needed, and returns its mount
	// point.
	ensureRoot(name string) (dir string, err error)
	// rootNames lists the root file systems on the pool, mounted or not.
	rootNames() ([]string, error)
}

func (m *Machine) driverForPool(k api.PoolKind) (poolDriver, error) {
	switch k {
	case api.ZFS:
		return newZFS(m)
	case api.Btrfs:
		return &btrfs{m}, nil
	}
	return nil, fmt.Errorf("unsupported pool kind %q", k)
}

// ServerUUID returns the firmware's UUID, in the kernel's byte order.
func (m *Machine) ServerUUID() string { return m.UUID }

// PrivateKey returns the private key generated for this boot.
func (m *Machine) PrivateKey() []byte { return m.Key }

// Now returns the current time.
func (m *Machine) Now() time.Time { return time.Now() }

// Disks lists the disks and their contents.
func (m *Machine) Disks() ([]api.Disk, error) {
	disks, _, err := m.survey()
	return disks, err
}

// Pools returns the pools on the disks that have muster's pool name.
func (m *Machine) Pools() ([]agent.Pool, error) {
	_, pools, err := m.survey()
	return pools, err
}

// survey reads every disk and its contents. It opens the pools with muster's pool name
// to read which machine owns each (its stamp), and adds that to the contents.
func (m *Machine) survey() ([]api.Disk, []agent.Pool, error) {
	disks, err := m.ScanDisks()
	if err != nil {
		return nil, nil, err
	}
	m.surveyed = disks
	pools, err := m.poolsAmong(disks)
	if err != nil {
		return nil, nil, err
	}
	for i := range disks {
		for k, c := range disks[i].Contents {
			for _, p := range pools {
				if c.GUID == p.GUID && c.Name == p.Name {
					disks[i].Contents[k].Stamp = p.Stamp
				}
			}
		}
	}
	return disks, pools, nil
}

// ScanDisks reads every disk and its contents without opening any pool.
func (m *Machine) ScanDisks() ([]api.Disk, error) { return m.scanDisks(ContentCache{}) }

func (m *Machine) scanDisks(cache ContentCache) ([]api.Disk, error) {
	disks, err := ReadDisks(m.Sys, m.Proc, m.Dev)
	if err != nil {
		return nil, err
	}
	for i := range disks {
		if m.IsErasing != nil && m.IsErasing(disks[i]) {
			disks[i].Contents = append(disks[i].Contents, api.Content{Kind: disklayout.ContentHidden, Name: "it is being erased"})
			continue
		}
		found, err := cache.read(m.Sys, disks[i])
		if err != nil { // one bad disk must not hide the others
			m.Log.Warn("cannot read disk", "disk", disks[i].Path, "which", disks[i].Describe(), "reason", err)
			found = []api.Content{{Kind: disklayout.ContentHidden, Name: errorWithoutPath(err)}}
		}
		disks[i].Contents = append(disks[i].Contents, found...)
	}
	return disks, nil
}

// errorWithoutPath returns the text of err without the device path, which may change at
// the next boot.
func errorWithoutPath(err error) string {
	var p *fs.PathError
	if errors.As(err, &p) {
		err = p.Err
	}
	return err.Error()
}

func (m *Machine) poolsAmong(disks []api.Disk) ([]agent.Pool, error) {
	var all []agent.Pool
	for _, k := range []api.PoolKind{api.ZFS, api.Btrfs} {
		if !slices.ContainsFunc(disks, func(d api.Disk) bool { return hasPool(d, k) }) {
			continue // so that the tools for this kind are not required
		}
		p, err := m.driverForPool(k)
		if err != nil {
			return nil, fmt.Errorf("cannot inspect the %s pool '%s' found on a disk: %w", k, api.PoolName, err)
		}
		found, err := p.findPools(disks)
		if err != nil {
			return nil, err
		}
		all = append(all, found...)
	}
	return all, nil
}

var poolKinds = map[api.PoolKind]string{api.ZFS: disklayout.ContentPool, api.Btrfs: disklayout.ContentBtrfs}

func hasPool(d api.Disk, k api.PoolKind) bool {
	return slices.ContainsFunc(d.Contents, func(c api.Content) bool { return c.Kind == poolKinds[k] && c.Name == api.PoolName })
}

// DryRun checks that the pool could be built.
func (m *Machine) DryRun(p api.SetupPlan) error {
	for _, d := range p.Members() {
		if err := checkUnused(d.Path); err != nil {
			return fmt.Errorf("%s (%s) is in use: %w", d.Path, d.Describe(), err)
		}
	}
	k, err := m.driverForPool(p.Pool)
	if err != nil {
		return err
	}
	return k.dryRun(p)
}

// Destroy destroys a pool that is stamped with this machine's UUID. It reads the UUID
// from the pool again instead of trusting the caller.
func (m *Machine) Destroy(p agent.Pool) error {
	now, err := m.Pools()
	if err != nil {
		return err
	}
	own := func(q agent.Pool) bool {
		return q.Kind == p.Kind && q.GUID == p.GUID && api.SameUUID(q.Stamp, m.UUID)
	}
	if m.UUID == "" || !slices.ContainsFunc(now, own) {
		return fmt.Errorf("pool '%s' (guid %s) is not stamped with this machine's UUID", p.Name, p.GUID)
	}
	k, err := m.driverForPool(p.Kind)
	if err != nil {
		return err
	}
	return k.destroy(p)
}

// Wipe erases the approved contents of the planned disks.
func (m *Machine) Wipe(p api.SetupPlan) error {
	for _, d := range p.Members() {
		if err := wipeDisk(d.Path, d.Size, m.sameDiskCheck(d)); err != nil {
			return fmt.Errorf("clearing %s (%s): %w", d.Path, d.Describe(), err)
		}
	}
	return nil
}

// Create creates the pool, marked as belonging to this machine.
func (m *Machine) Create(p api.SetupPlan) error {
	k, err := m.driverForPool(p.Pool)
	if err != nil {
		return err
	}
	return k.create(p)
}

// Stamp creates and mounts zones/var, and writes the machine's UUID on it to mark the
// pool's owner.
func (m *Machine) Stamp(p api.SetupPlan) error {
	k, err := m.driverForPool(p.Pool)
	if err != nil {
		return err
	}
	return k.stamp(p)
}

// Export closes the pool.
func (m *Machine) Export(p api.SetupPlan) error {
	k, err := m.driverForPool(p.Pool)
	if err != nil {
		return err
	}
	return k.close("")
}

// Import opens one of this machine's pools and mounts zones/var.
func (m *Machine) Import(p agent.Pool) error {
	k, err := m.driverForPool(p.Kind)
	if err != nil {
		return err
	}
	return k.open(p)
}

// Release closes an imported pool.
func (m *Machine) Release(p agent.Pool) error {
	k, err := m.driverForPool(p.Kind)
	if err != nil {
		return err
	}
	return k.close(p.GUID)
}

// varDir returns the mount point of zones/var.
func (m *Machine) varDir() string { return filepath.Join(m.Root, api.PoolName, "var") }

func (m *Machine) credentialPath() string {
	return filepath.Join(m.Root, api.PoolName, setup.CredentialPath)
}

// run runs a tool and returns its output. On failure, the error includes the start of
// the tool's messages.
func (m *Machine) run(name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Env = []string{"PATH=" + Path, "LC_ALL=C"}
	if name == "zpool" { // otherwise an import in the initrd waits for udev, three seconds for each disk
		cmd.Env = append(cmd.Env, "ZFS_VDEV_DEVID_OPT_OUT=YES")
	}
	var out, bad strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &bad
	err := cmd.Run()
	m.Log.Debug("ran a tool", "tool", name, "args", args, "error", err)
	if err == nil {
		return out.String(), nil
	}
	if errors.Is(err, exec.ErrNotFound) {
		return "", fmt.Errorf("%s is not in this image", name)
	}
	text := strings.Join(strings.Fields(bad.String()+" "+out.String()), " ")
	if len(text) > 400 {
		text = text[:400]
	}
	return out.String(), fmt.Errorf("%s %s: %s (%v)", name, args[0], text, err)
}
