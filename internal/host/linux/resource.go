package linux

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// A driver holds the operations on one kind of resource. The key is that of the
// resource's reference. An operation that the kind does not support is nil.
type driver struct {
	read    func(key string) (resource.State, error)
	remove  func(key string) error
	restart func(key string) error
	reload  func(key string) error
	stop    func(key string) error
	halt    func(key string) error
	pause   func(key string) error
	restore func(o resource.Owned) error
	// put creates r if current is nil, and updates it otherwise. text is the
	// rendered content of a file.
	put func(r *resource.Resource, text string, current resource.State) error
}

// newDrivers returns the driver for each kind of resource. Actions have none:
// they go through Done and Run.
func newDrivers(m *Machine, paths *pathDriver, disks *diskDriver, services *serviceDriver, containers *containerDriver,
	packages *packageDriver, accounts *accountDriver, guests *vmDriver) map[resource.Kind]driver {
	members := poolMemberDriver{m}
	return map[resource.Kind]driver{
		resource.KindFile: {
			read: paths.read,
			put: func(r *resource.Resource, text string, current resource.State) error {
				return paths.putFile(r.File, text, r.Adopt, current)
			},
			remove:  func(key string) error { return paths.remove(resource.NewRef(resource.KindFile, key)) },
			restore: paths.restore,
		},
		resource.KindDirectory: {
			read: paths.read,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return paths.putDirectory(r.Directory, current)
			},
			remove:  func(key string) error { return paths.remove(resource.NewRef(resource.KindDirectory, key)) },
			restore: paths.restore,
		},
		resource.KindSymlink: {
			read: paths.read,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return paths.putSymlink(r.Symlink, r.Adopt, current)
			},
			remove:  func(key string) error { return paths.remove(resource.NewRef(resource.KindSymlink, key)) },
			restore: paths.restore,
		},
		resource.KindArchive: {
			read: paths.readArchive,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return paths.putArchive(r.Archive, r.Adopt, current)
			},
			remove:  paths.removeArchive,
			restore: paths.restoreArchive,
		},
		resource.KindPackage: {
			read: packages.read,
			put: func(r *resource.Resource, _ string, _ resource.State) error {
				return packages.install(r.Package)
			},
			remove: packages.remove,
		},
		resource.KindUser: {
			read: accounts.readUser,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return accounts.putUser(r.User, current)
			},
			remove:  accounts.removeUser,
			restore: accounts.restoreUser,
		},
		resource.KindGroup: {
			read: accounts.readGroup,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return accounts.putGroup(r.Group, current)
			},
			remove:  accounts.removeGroup,
			restore: accounts.restoreGroup,
		},
		resource.KindService: {
			read: services.read,
			put: func(r *resource.Resource, _ string, _ resource.State) error {
				paths.pending.addUnitLinks()
				return services.put(r.Service)
			},
			restart: services.restart,
			reload:  services.reload,
			stop: func(key string) error {
				paths.pending.addUnitLinks()
				return services.stop(key)
			},
			halt: services.halt,
			pause: func(key string) error {
				paths.pending.addUnitLinks()
				return services.pause(key)
			},
			restore: func(o resource.Owned) error {
				paths.pending.addUnitLinks()
				return services.restore(o.Ref.Key(), o.Found)
			},
		},
		resource.KindContainer: {
			read: containers.read,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return containers.put(r.Container, current)
			},
			remove:  containers.remove,
			restart: containers.restart,
			stop:    containers.stop,
			halt:    containers.halt,
			pause:   containers.pause,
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
		resource.KindNetwork: newNetworkDriver(),
		resource.KindDisk: {
			read: disks.read,
			put: func(r *resource.Resource, _ string, current resource.State) error {
				return disks.put(r.Disk, current)
			},
			remove: disks.remove,
		},
		resource.KindPoolMember: {
			read: members.readMember,
			put: func(r *resource.Resource, _ string, _ resource.State) error {
				return members.addDisk(r.PoolMember)
			},
		},
		resource.KindFormerMember: {
			read: members.read,
			put: func(r *resource.Resource, _ string, _ resource.State) error {
				return members.detachDisk(r.FormerMember)
			},
			remove: members.reattachDisk,
		},
	}
}

// Resources implements agent.Resources for a real machine. Use a new one for
// each apply, because it caches the installed packages and the accounts, and close it.
type Resources struct {
	drivers    map[resource.Kind]driver
	paths      *pathDriver
	disks      *diskDriver
	services   *serviceDriver
	containers *containerDriver
	packages   *packageDriver
	accounts   *accountDriver
	guests     *vmDriver
}

var (
	_ agent.Resources         = (*Resources)(nil)
	_ agent.DeclarationReader = (*Resources)(nil)
	_ agent.KeyRestorer       = (*Resources)(nil)
)

// NewResources returns the resources of m. originals is the directory for
// backups of adopted files, directly inside the agent's state directory.
func NewResources(m *Machine, originals string) (*Resources, error) {
	paths, err := newPathDriver(originals)
	if err != nil {
		return nil, err
	}
	disks := &diskDriver{m: m, stateDir: filepath.Dir(originals)}
	services, containers := newServiceDriver(), newContainerDriver(disks.stateDir)
	packages := newPackageDriver()
	accounts := &accountDriver{users: &paths.users, groups: &paths.groups, originals: originals}
	guests := &vmDriver{Host: m.Guests}
	if m.Guests == nil {
		guests.Host = NewGuestHost(disks.stateDir)
	}
	drivers := newDrivers(m, paths, disks, services, containers, packages, accounts, guests)
	return &Resources{drivers, paths, disks, services, containers, packages, accounts, guests}, nil
}

// Close closes the connections to systemd and to the container runtime.
func (m *Resources) Close() {
	m.services.close()
	m.containers.close()
}

// afterChange drops all cached state and returns err, the result of the change. Every
// change that may run a program goes through it, because a program can do anything. An
// apply that changes nothing still reads each database once.
func (m *Resources) afterChange(err error) error {
	m.paths.users.forget()
	m.paths.groups.forget()
	return m.afterPathChange(err)
}

// afterPathChange is afterChange for a file, directory or link that the agent wrote itself.
// It never writes in place, so the accounts need not be parsed again after each file.
func (m *Resources) afterPathChange(err error) error {
	m.paths.users.forgetIfReplaced()
	m.paths.groups.forgetIfReplaced()
	m.packages.installed = nil
	if err == nil { // the change may have added a key, a proxy or a route
		m.packages.refreshed = false
	}
	return err
}

// StateOn returns the mount point of a disk that could not be removed because
// it holds the agent's state, or "". MoveState can move the state off that disk.
func (m *Resources) StateOn() string { return m.disks.stateOn }

// Expect implements agent.DeclarationReader.
func (m *Resources) Expect(d *resource.Declaration, names map[string]string, mayChange func(*resource.Resource) bool) {
	m.packages.declared, m.packages.mayChange, m.accounts.declared = d.Resources, mayChange, d.Resources
	m.services.declared, m.guests.declaration = d.Resources, d
	m.paths.declared, m.paths.names = map[string]*resource.Resource{}, names
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Kind().IsPath() {
			m.paths.declared[r.Path()] = r
		}
	}
}

// RestoreKeys implements agent.KeyRestorer.
func (m *Resources) RestoreKeys(o resource.Owned, former resource.State) error {
	return restoreKeys(o, former)
}

// Remarks implements agent.Remarker.
func (m *Resources) Remarks(path string) []string { return m.paths.takeRemarks(path) }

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

// Create creates a missing resource.
func (m *Resources) Create(r *resource.Resource, text string) error {
	return m.Update(r, text, nil)
}

// Update changes a resource from its current state to the declared one.
func (m *Resources) Update(r *resource.Resource, text string, current resource.State) error {
	put := m.drivers[r.Kind()].put
	if put == nil {
		return unsupportedError("apply", r.Ref())
	}
	m.services.noteChange(r.Ref())
	if r.File != nil && len(r.File.Validate) == 0 || r.Directory != nil || r.Symlink != nil {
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
		return m.accounts.backupKeys(ref)
	}
	return m.paths.backup(ref)
}

// Remove removes a resource that the agent created.
func (m *Resources) Remove(ref resource.Ref) error {
	m.services.noteChange(ref)
	return m.afterChange(callDriver(m.drivers[ref.Kind()].remove, "remove", ref))
}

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
	m.services.noteChange(o.Ref)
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
	_, err := runBounded(a.Unless, a.TimeoutDuration(), nil)
	var exit *exec.ExitError
	if errors.As(err, &exit) && exit.Exited() || errors.Is(err, exec.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// Run runs an action.
func (m *Resources) Run(a *resource.Action) error {
	m.services.loaded = false // the command may write unit files
	out, err := runBounded(a.Command, a.TimeoutDuration(), nil)
	return m.afterChange(withOutput(err, out))
}
