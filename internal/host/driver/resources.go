// Package driver applies resources on Linux. It passes each operation to the driver of the
// resource's kind, and keeps the drivers' caches consistent.
package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver/accounts"
	"muster.internal/internal/host/driver/container"
	"muster.internal/internal/host/driver/files"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/passwd"
	"muster.internal/internal/host/storage"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/host/vm"
)

// A driver holds the operations on one kind of resource. key identifies the resource within its kind,
// such as a path or a unit's name. An operation that the kind does not support is nil.
type driver struct {
	read    func(key string) (resource.State, error)
	remove  func(key string) error
	restart func(key string) error
	reload  func(key string) error
	stop    func(key string) error
	halt    func(key string) error
	pause   func(key string) error
	restore func(o resource.Owned) error
	// put creates r if the argument current, its state on the machine, is nil, and updates it
	// otherwise. If r is a file, the argument text is its rendered content.
	put func(r *resource.Resource, text string, current resource.State) error
}

// newDrivers returns the driver for each kind of resource. Actions have no driver,
// because Resources.Done and Resources.Run handle them.
func newDrivers(m *Resources) map[resource.Kind]driver {
	paths, services, containers, guests := m.paths, m.services, m.containers, m.guests
	return map[resource.Kind]driver{
		resource.KindFile: {
			read: paths.Read,
			put: func(r *resource.Resource, text string, current resource.State) error {
				return paths.PutFile(r.File, text, r.Adopt, current)
			},
			remove:  func(key string) error { return paths.Remove(resource.NewRef(resource.KindFile, key)) },
			restore: paths.Restore,
		},
		resource.KindDirectory: {
			read: paths.Read,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return paths.PutDirectory(r.Directory, current)
			},
			remove:  func(key string) error { return paths.Remove(resource.NewRef(resource.KindDirectory, key)) },
			restore: paths.Restore,
		},
		resource.KindSymlink: {
			read: paths.Read,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return paths.PutSymlink(r.Symlink, r.Adopt, current)
			},
			remove:  func(key string) error { return paths.Remove(resource.NewRef(resource.KindSymlink, key)) },
			restore: paths.Restore,
		},
		resource.KindArchive: {
			read: paths.ReadArchive,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return paths.PutArchive(r.Archive, r.Adopt, current)
			},
			remove:  paths.RemoveArchive,
			restore: paths.RestoreArchive,
		},
		resource.KindPackage: {read: m.packages.Read}, // see Resources.ChangePackages
		resource.KindUser: {
			read: m.accounts.ReadUser,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return m.accounts.PutUser(r.User, current)
			},
			remove:  m.accounts.RemoveUser,
			restore: m.accounts.RestoreUser,
		},
		resource.KindGroup: {
			read: m.accounts.ReadGroup,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return m.accounts.PutGroup(r.Group, current)
			},
			remove:  m.accounts.RemoveGroup,
			restore: m.accounts.RestoreGroup,
		},
		resource.KindService: {
			read: services.Read,
			// AddUnitLinks makes the next Sync flush the symbolic links that enable and disable units.
			put: func(r *resource.Resource, _ string, _ resource.State) error {
				paths.AddUnitLinks()
				return services.Put(r.Service)
			},
			restart: services.Restart,
			reload:  services.Reload,
			stop: func(key string) error {
				paths.AddUnitLinks()
				return services.Stop(key)
			},
			halt: services.Halt,
			pause: func(key string) error {
				paths.AddUnitLinks()
				return services.Pause(key)
			},
			restore: func(o resource.Owned) error {
				paths.AddUnitLinks()
				return services.Restore(o.Ref.Key(), o.Found)
			},
		},
		resource.KindContainer: {
			read: containers.Read,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return containers.Put(r.Container, current)
			},
			remove:  containers.Remove,
			restart: containers.Restart,
			stop:    containers.Stop,
			halt:    containers.Halt,
			pause:   containers.Pause,
		},
		resource.KindVM: {
			read: guests.Read,
			put: func(r *resource.Resource, _ string, _ resource.State) error {
				return guests.put(r)
			},
			remove:  guests.Remove,
			restart: guests.restart,
			stop:    guests.Stop,
			halt:    guests.Halt,
			pause:   guests.pause,
		},
		resource.KindNetwork: {
			read:   func(string) (resource.State, error) { return m.network.Read() },
			put:    m.network.put,
			remove: func(string) error { return m.network.Remove() },
		},
		resource.KindDisk: {
			read: m.disks.Read,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return m.disks.Put(r.Disk, current)
			},
			remove: m.disks.Remove,
		},
		resource.KindPoolMember: {
			read: m.members.ReadMember,
			put: func(r *resource.Resource, _ string, _ resource.State) error {
				return m.members.AddDisk(r.PoolMember)
			},
		},
		resource.KindFormerMember: {
			read: m.members.Read,
			put: func(r *resource.Resource, _ string, _ resource.State) error {
				return m.members.DetachDisk(r.FormerMember)
			},
			remove: m.members.ReattachDisk,
		},
	}
}

// Resources implements agent.Resources for a real machine. It caches the installed packages and the
// accounts, so create a new one for each apply, and close it afterward.
type Resources struct {
	drivers    map[resource.Kind]driver
	paths      *files.Driver
	disks      *storage.DiskDriver
	members    storage.MemberDriver
	services   *systemd.Driver
	containers *container.Driver
	packages   *packages.Driver
	accounts   *accounts.Driver
	guests     *vmDriver
	network    *networkDriver

	users, groups *passwd.Cache // shared by paths and accounts
}

var (
	_ agent.Resources         = (*Resources)(nil)
	_ agent.BootOrderer       = (*Resources)(nil)
	_ agent.DeclarationReader = (*Resources)(nil)
	_ agent.KeyRestorer       = (*Resources)(nil)
	_ agent.PackageMarker     = (*Resources)(nil)
	_ agent.Remarker          = (*Resources)(nil)
	_ agent.Verifier          = (*Resources)(nil)
)

// A Config holds what the drivers need.
type Config struct {
	// Context, unless it is nil, cancels the changes that can be given up without damage, such as downloads.
	Context context.Context
	// Originals is the directory for backups of adopted files, directly inside the agent's
	// state directory.
	Originals string
	Pools     *storage.PoolManager
	DataDisks *storage.DataDisks
	// Guests manages the node's virtual machines. A process that takes no part in their live
	// migrations leaves it nil, and NewResources then creates one.
	Guests *vm.Host
	// Packages, if not nil, replaces the driver for the machine's package manager.
	Packages *packages.Driver
}

// NewResources returns the resources of the local machine.
func NewResources(c Config) (*Resources, error) {
	users, groups, err := passwd.LoadLocal()
	if err != nil {
		return nil, err
	}
	stateDir := filepath.Dir(c.Originals)
	if c.Guests == nil {
		c.Guests = NewGuestHost(stateDir)
	}
	ctx := cmp.Or(c.Context, context.Background())
	m := &Resources{
		paths:      files.New(c.Originals, users, groups).StopWith(ctx),
		disks:      storage.NewDiskDriver(c.DataDisks, stateDir),
		members:    storage.NewMemberDriver(c.Pools),
		services:   systemd.New().StopWith(ctx),
		containers: container.New(stateDir).StopWith(ctx),
		packages:   cmp.Or(c.Packages, packages.New().CancelWith(ctx)),
		accounts:   accounts.New(c.Originals, users, groups),
		guests:     &vmDriver{Host: c.Guests, ctx: ctx},
		network:    newNetworkDriver(),
		users:      users,
		groups:     groups,
	}
	m.drivers = newDrivers(m)
	return m, nil
}

// Close closes the connections to systemd and to the container runtime.
func (m *Resources) Close() {
	m.services.Close()
	m.containers.Close()
}

// afterChange drops the cached users, groups and packages, and returns err, the result of the change.
// Every change that may run a program goes through it, because a program can alter any of them. An
// apply that changes nothing keeps the caches, and so reads each of them only once.
func (m *Resources) afterChange(err error) error {
	m.users.Forget()
	m.groups.Forget()
	return m.afterPathChange(err)
}

// afterPathChange drops stale caches after the agent has written a file, directory or link without
// running a program, and returns err. The agent never writes contents in place, so the account files need
// to be parsed again only if they were replaced. afterPathChange also syncs what Sync leaves out, so that a
// file system that hangs holds only the change that is on it.
func (m *Resources) afterPathChange(err error) error {
	err = cmp.Or(err, m.paths.SyncElsewhere())
	m.users.ForgetIfReplaced()
	m.groups.ForgetIfReplaced()
	m.packages.NoteChange(err)
	return err
}

// StateOn returns the mount point of a disk that could not be removed because
// it holds the agent's state, or "". MoveState can move the state off that disk.
func (m *Resources) StateOn() string { return m.disks.StateOn() }

// Expect implements agent.DeclarationReader.
func (m *Resources) Expect(d *resource.Declaration, names map[string]string) {
	m.paths.Expect(d, names)
	m.services.Expect(d)
	m.packages.Expect(d)
	m.accounts.Expect(d)
	m.guests.declaration = d
	m.network.isOnTrial = d.NetworkOnTrial
}

// OrderBoot implements agent.BootOrderer.
func (m *Resources) OrderBoot(units map[string]*agent.BootOrder) map[string]error {
	return m.services.OrderBoot(units)
}

// RestoreKeys implements agent.KeyRestorer.
func (m *Resources) RestoreKeys(o resource.Owned, former resource.State) error {
	return accounts.RestoreKeys(o, former)
}

// RevokeKeys implements agent.KeyRestorer.
func (m *Resources) RevokeKeys(o resource.Owned, declared []string) (bool, error) {
	return m.accounts.RevokeKeys(o, declared)
}

// Verify implements agent.Verifier.
func (m *Resources) Verify(r *resource.Resource) error {
	switch {
	case r.Disk != nil:
		return m.disks.CheckWritable(r.Disk.Path)
	case r.User != nil && !r.Absent:
		return m.accounts.CheckKeysFiles(r.User)
	case r.Container != nil && !r.Stopped:
		return m.containers.PrepareShutdown()
	}
	return nil
}

// Remarks implements agent.Remarker.
func (m *Resources) Remarks(ref resource.Ref) []string {
	switch kind := ref.Kind(); {
	case kind.IsPath():
		return m.paths.TakeRemarks(ref.Key())
	case kind == resource.KindUser:
		return m.accounts.Remarks.Take(ref.Key())
	case kind == resource.KindService:
		return m.services.Remarks.Take(ref.Key())
	case kind == resource.KindContainer:
		return m.containers.TakeRemarks(ref.Key())
	case kind == resource.KindDisk:
		return m.disks.Remarks.Take(ref.Key())
	case kind == resource.KindNetwork:
		return m.network.takeRemarks()
	}
	return nil
}

// IsAutomatic implements agent.PackageMarker.
func (m *Resources) IsAutomatic(name string) (bool, error) { return m.packages.IsAutomatic(name) }

// SetAutomatic implements agent.PackageMarker.
func (m *Resources) SetAutomatic(names []string, automatic bool) error {
	return m.packages.SetAutomatic(names, automatic)
}

// ChangePackages installs, updates or removes a batch of packages.
func (m *Resources) ChangePackages(batch, optional []*resource.Resource) error {
	m.services.NoteChange(batch[0].Ref())
	return m.afterChange(m.packages.Change(batch, optional))
}

// Now returns the current time.
func (m *Resources) Now() time.Time { return time.Now().UTC() }

// Read returns the current state of ref, or nil if it does not exist.
func (m *Resources) Read(ref resource.Ref) (resource.State, error) {
	read := m.drivers[ref.Kind()].read
	if read == nil {
		return nil, unsupportedError("read", ref)
	}
	return read(ref.Key())
}

// Create creates a missing resource. text is the rendered content if r is a file.
func (m *Resources) Create(r *resource.Resource, text string) error {
	return m.Update(r, text, nil)
}

// Update changes a resource from its current state to the declared one. text is the rendered content if
// r is a file.
func (m *Resources) Update(r *resource.Resource, text string, current resource.State) error {
	put := m.drivers[r.Kind()].put
	if put == nil {
		return unsupportedError("apply", r.Ref())
	}
	m.services.NoteChange(r.Ref())
	// Writing a directory, a link or a file without a validate command runs no program, so more of the
	// caches can be kept.
	isPlainFile := r.File != nil && len(r.File.Validate) == 0
	if isPlainFile || r.Directory != nil || r.Symlink != nil {
		return m.afterPathChange(put(r, text, current))
	}
	return m.afterChange(put(r, text, current))
}

// Restart restarts a service or container.
func (m *Resources) Restart(ref resource.Ref) error {
	return m.afterChange(callDriver(m.drivers[ref.Kind()].restart, "restart", ref))
}

// Reload makes a running service reread its configuration.
func (m *Resources) Reload(ref resource.Ref) error {
	return m.afterChange(callDriver(m.drivers[ref.Kind()].reload, "reload", ref))
}

// Backup copies the original of a file, or a user's SSH keys, before it is adopted.
func (m *Resources) Backup(ref resource.Ref) (string, error) {
	if ref.Kind() == resource.KindUser {
		return m.accounts.BackupKeys(ref)
	}
	return m.paths.Backup(ref)
}

// Remove removes a resource that the agent created.
func (m *Resources) Remove(ref resource.Ref) error {
	m.services.NoteChange(ref)
	return m.afterChange(callDriver(m.drivers[ref.Kind()].remove, "remove", ref))
}

// RemoveTemporary deletes what an interrupted change left next to a file, link or directory.
func (m *Resources) RemoveTemporary(ref resource.Ref) { m.paths.RemoveTemporary(ref) }

// Stop stops a service or container and disables it at boot.
func (m *Resources) Stop(ref resource.Ref) error {
	return m.afterChange(callDriver(m.drivers[ref.Kind()].stop, "stop", ref))
}

// Halt stops a service or container but leaves it enabled at boot.
func (m *Resources) Halt(ref resource.Ref) error {
	return m.afterChange(callDriver(m.drivers[ref.Kind()].halt, "halt", ref))
}

// Pause stops a workload and keeps it from starting.
func (m *Resources) Pause(ref resource.Ref) error {
	return m.afterChange(callDriver(m.drivers[ref.Kind()].pause, "stop", ref))
}

// Restore returns an adopted resource to its original state.
func (m *Resources) Restore(o resource.Owned) error {
	restore := m.drivers[o.Ref.Kind()].restore
	if restore == nil {
		return unsupportedError("restore", o.Ref)
	}
	m.services.NoteChange(o.Ref)
	return m.afterChange(restore(o))
}

// callDriver calls op, the driver operation named verb, on ref.
func callDriver(op func(key string) error, verb string, ref resource.Ref) error {
	if op == nil {
		return unsupportedError(verb, ref)
	}
	return op(ref.Key())
}

func unsupportedError(verb string, ref resource.Ref) error {
	return fmt.Errorf("cannot %s %s: not supported for this kind of resource", verb, ref)
}

// Done runs an action's "unless" command and reports whether it exited with
// status 0. A missing program means that the action is not done.
func (m *Resources) Done(a *resource.Action) (bool, error) {
	_, err := tool.Run(a.Unless, a.TimeoutDuration(), nil)
	var exit *exec.ExitError
	hasFailureStatus := errors.As(err, &exit) && exit.Exited()
	if hasFailureStatus || errors.Is(err, exec.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// Run runs an action.
func (m *Resources) Run(a *resource.Action) error {
	m.services.NoteCommand()
	out := &tool.Tail{Limit: 4096}
	err := tool.RunDetached(context.Background(), out, a.Command, a.TimeoutDuration(), nil) // it may start a daemon
	return m.afterChange(tool.WithOutput(err, out.WithFirstError()))
}

// Sync makes changes to names, owners and modes durable. File contents are synced when
// written, and package managers and container runtimes sync their own changes. It also
// makes systemd load changed unit files, before the agent records them as applied.
func (m *Resources) Sync() error {
	m.services.LoadChangedUnits()
	return m.paths.Sync()
}

// SyncPaths is the part of Sync that may be called while a change is under way.
func (m *Resources) SyncPaths() error { return m.paths.Sync() }

// PackageFormat returns the format of the agent's package for this machine's package manager,
// or "" if none is built for it.
func (m *Resources) PackageFormat() api.PackageFormat { return m.packages.AgentFormat() }

// InstallAgentFile installs a local file, provided that it is the wanted package of the agent.
func (m *Resources) InstallAgentFile(file string, want api.PackageRef) error {
	m.services.NoteChange(resource.AgentPackage)
	return m.afterChange(m.packages.InstallAgentFile(file, want))
}
