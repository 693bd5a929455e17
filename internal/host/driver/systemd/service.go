// Package systemd applies services, and reads their state and the journal.
package systemd

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/tool"
)

const (
	// callTimeout is the time limit for one call to systemd.
	callTimeout = 30 * time.Second
	// reloadTimeout is the time limit for reloading systemd, the same as systemctl's. Its
	// generators alone may take 90 seconds.
	reloadTimeout = 3 * time.Minute
	// jobTimeout is the time limit for starting or stopping a unit. Most units have a
	// shorter timeout of their own, which systemd reports.
	jobTimeout = 10 * time.Minute
	// startWatchTime is how long a unit is watched after it starts, since many programs
	// fail right after starting.
	startWatchTime = 500 * time.Millisecond
)

// Driver manages services through systemd's private socket, which needs no
// message bus.
type Driver struct {
	Remarks tool.Remarks // by unit

	ctx context.Context // unless it is nil, it ends the wait for a job of systemd
	bus *dbus.Conn
	// loaded means that systemd is known to have loaded the current unit files. The driver tracks this
	// itself, because systemd's NeedDaemonReload property misses a new drop-in directory.
	loaded bool
	// unitsChanged means that the agent has changed a unit file since systemd last reloaded them.
	unitsChanged bool
	declared     []resource.Resource
}

// UnitDir holds the administrator's unit files, and the links that enable units.
const UnitDir = "/etc/systemd/system"

// New returns a driver that connects to systemd when it first needs to.
func New() *Driver { return &Driver{} }

// StopWith makes the driver stop waiting for a unit when ctx ends, and returns the driver. systemd goes on
// with the unit's job, until another job replaces it.
func (s *Driver) StopWith(ctx context.Context) *Driver {
	s.ctx = ctx
	return s
}

// Expect sets the declaration that is about to be applied.
func (s *Driver) Expect(d *resource.Declaration) { s.declared = d.Resources }

// NoteCommand records that a command is about to run, which may write unit files.
func (s *Driver) NoteCommand() { s.loaded = false }

// unitSources lists the paths from which systemd loads or generates units
// (systemd.unit(5)). They are prefixes, which also match system.conf.d and system-generators.
var unitSources = []string{
	"/etc/systemd/system", "/run/systemd/system", "/usr/local/lib/systemd/system", "/usr/lib/systemd/system",
	"/lib/systemd/system", "/etc/init.d/", "/etc/fstab",
}

// NoteChange records that the resource ref is about to change. If that can change unit files, systemd
// must reload them before the agent next starts a unit.
func (s *Driver) NoteChange(ref resource.Ref) {
	if slices.ContainsFunc(unitSources, func(dir string) bool { return strings.HasPrefix(ref.Key(), dir) }) {
		s.loaded, s.unitsChanged = false, true
	}
	if ref.Kind() == resource.KindPackage {
		s.loaded = false
	}
}

// LoadChangedUnits makes systemd load the unit files that the agent has changed, even if none of those
// units is declared as a service.
func (s *Driver) LoadChangedUnits() {
	if s.unitsChanged {
		s.unitsChanged = false
		// The error is ignored, because the machine may not use systemd at all. If it does, the next
		// start of a unit reloads again and reports the error.
		_ = s.loadUnits()
	}
}

// connect returns a working connection to systemd. It reconnects if the connection was lost, which
// happens when systemd is upgraded.
func (s *Driver) connect() (*dbus.Conn, error) {
	if s.bus != nil && s.bus.Connected() {
		return s.bus, nil
	}
	s.Close()
	if _, err := os.Stat("/run/systemd/system"); err != nil {
		return nil, errors.New("this machine was not started by systemd, the only supported service manager")
	}
	bus, err := dbus.NewSystemdConnectionContext(context.Background())
	if err != nil {
		return nil, fmt.Errorf("cannot connect to systemd at /run/systemd/private: %w", err)
	}
	s.bus = bus
	return bus, nil
}

// Close closes the connection to systemd, if there is one.
func (s *Driver) Close() {
	if s.bus != nil {
		s.bus.Close()
		s.bus = nil
	}
}

// A unit holds the properties that systemd reports for a unit.
type unit struct {
	id                    string   // the unit's own name, even if it was read by an alias
	names                 []string // including aliases
	accepts               bool     // a socket that starts one service for each connection
	triggers              []string // the units that it activates
	triggeredBy, wantedBy []string // the units that activate it, and those that depend on it
	load, loadError       string   // LoadState, such as loaded or masked, and why loading failed
	active, sub           string   // ActiveState and SubState
	file                  string   // UnitFileState, such as enabled or static
	stale                 bool     // the unit's files have changed since systemd loaded them
	canReload             bool
	hasJob                bool   // a job is queued, such as a start that waits for another unit
	lostDaemon            bool   // see hasLostDaemon
	invocation            []byte // identifies the current run
	serviceType, result   string
	slice, cgroup         string
	killMode              string
	exitCode, exitStatus  int32
	restarts              uint32 // how often systemd has restarted the unit since its last explicit start
	uptime                time.Duration
	files                 []string  // the unit file and its drop-ins
	enteredAt             time.Time // when the unit entered its present state
	unmet                 string    // the failed condition that made systemd skip the last start
}

// exitedCode is CLD_EXITED, the value of ExecMainCode for a program that exited by itself. ExecMainStatus
// is then an exit status. With a higher code, it is the number of the signal that killed the program.
const exitedCode = 1

// readUnit returns a unit's properties, or nil if it does not exist.
func (s *Driver) readUnit(name string) (*unit, error) {
	bus, err := s.connect()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	all, err := bus.GetAllPropertiesContext(ctx, name)
	if err != nil {
		return nil, fmt.Errorf("cannot get the state of %s from systemd: %w", name, err)
	}
	u := parseUnit(all)
	if u.load == "not-found" && u.active == "inactive" {
		// A unit whose file is gone still counts as existing while one of its processes survives.
		pid, err := s.findSurvivor(u)
		if err != nil {
			return nil, err
		}
		if pid == "" {
			return nil, nil
		}
	}
	return u, nil
}

// parseUnit returns the unit with these D-Bus properties.
func parseUnit(all map[string]any) *unit {
	u := &unit{}
	for key, to := range map[string]*string{
		"Id": &u.id, "LoadState": &u.load, "ActiveState": &u.active, "SubState": &u.sub, "UnitFileState": &u.file,
		"Result": &u.result, "Type": &u.serviceType, "Slice": &u.slice, "ControlGroup": &u.cgroup, "KillMode": &u.killMode,
	} {
		*to, _ = all[key].(string)
	}
	u.triggers, _ = all["Triggers"].([]string)
	u.triggeredBy, _ = all["TriggeredBy"].([]string)
	u.names, _ = all["Names"].([]string)
	u.accepts, _ = all["Accept"].(bool)
	u.stale, _ = all["NeedDaemonReload"].(bool)
	u.canReload, _ = all["CanReload"].(bool)
	if job, _ := all["Job"].([]any); len(job) > 0 {
		u.hasJob = job[0] != uint32(0) // the job's ID
	}
	u.invocation, _ = all["InvocationID"].([]byte)
	u.wantedBy = dependents(all)
	u.lostDaemon = hasLostDaemon(func(name string) string { return fmt.Sprint(all[name]) })
	u.restarts, _ = all["NRestarts"].(uint32)
	_, u.uptime = activeSince(all)
	_, age := readTimestamp(all, "StateChangeTimestampMonotonic")
	u.enteredAt = time.Now().Add(-age)
	fragment, _ := all["FragmentPath"].(string)
	dropIns, _ := all["DropInPaths"].([]string)
	u.files = append(dropIns, fragment)
	u.exitCode, _ = all["ExecMainCode"].(int32)
	u.exitStatus, _ = all["ExecMainStatus"].(int32)
	if tried, _ := all["ConditionTimestamp"].(uint64); tried != 0 && all["ConditionResult"] == false {
		u.unmet = firstUnmetCondition(all["Conditions"])
	}
	if cause, _ := all["LoadError"].([]any); len(cause) == 2 {
		u.loadError, _ = cause[1].(string)
	}
	return u
}

// dependents returns the units that pull in the unit with these D-Bus properties.
func dependents(properties map[string]any) (names []string) {
	for _, relation := range []string{"WantedBy", "RequiredBy", "BoundBy", "UpheldBy"} {
		units, _ := properties[relation].([]string)
		names = append(names, units...)
	}
	return names
}

// activeSince returns how long after the boot the unit with these D-Bus properties last became active,
// and how long ago that is.
func activeSince(properties map[string]any) (startedAt, uptime time.Duration) {
	return readTimestamp(properties, "ActiveEnterTimestampMonotonic")
}

// readTimestamp returns the monotonic timestamp in the named D-Bus property, and its age.
func readTimestamp(properties map[string]any, name string) (sinceBoot, age time.Duration) {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // cannot fail
	micros, _ := properties[name].(uint64)
	sinceBoot = time.Duration(micros) * time.Microsecond
	return sinceBoot, time.Duration(now.Nano()) - sinceBoot
}

// firstUnmetCondition returns the first failed condition, in unit file syntax. systemd
// reports each condition as a name, the flags "trigger" and "negate", a parameter, and a result that is
// negative if the condition failed.
func firstUnmetCondition(conditions any) string {
	all, _ := conditions.([][]any)
	for _, c := range all {
		if len(c) != 5 {
			continue
		}
		name, _ := c[0].(string)
		isNegated, _ := c[2].(bool)
		parameter, _ := c[3].(string)
		if isNegated {
			parameter = "!" + parameter
		}
		if result, _ := c[4].(int32); result < 0 {
			return name + "=" + parameter
		}
	}
	return "a condition in its unit file"
}

// isEnabled reports whether the unit starts at boot. A unit generated from a SysV
// script has no enablement state, and counts as enabled if another unit wants it.
func (u *unit) isEnabled() bool {
	return u.file == "enabled" || u.file == "generated" && len(u.wantedBy) > 0
}

func (u *unit) isRunning() bool {
	return !u.lostDaemon && slices.Contains([]string{"active", "reloading", "refreshing"}, u.active)
}

// hasProcesses is like isRunning, but includes a unit that is starting or stopping.
func (u *unit) hasProcesses() bool { return u.active != "inactive" && u.active != "failed" }

// countsAsRunning is like isRunning, but a unit that is declared not to run is not stopped while it is starting
// or waits for its restart. A oneshot unit may finish, because a timer's job is starting for as long as it works.
func (s *Driver) countsAsRunning(u *unit) bool {
	isJobAtWork := u.serviceType == "oneshot" && !strings.HasPrefix(u.sub, "auto-restart")
	if u.isRunning() || isJobAtWork {
		return u.isRunning()
	}
	r := s.declarationOf(u)
	return r != nil && !r.KeepsRunning() && u.hasProcesses()
}

// Read returns whether a service is enabled and running, and why it failed, if it did. It returns nil if
// the unit does not exist and is not blocked, that is, has no drop-in file from the agent that keeps it from
// starting. But a unit that does not exist is as declared if it should be neither enabled nor running.
func (s *Driver) Read(name string) (resource.State, error) {
	u, err := s.readUnit(name)
	if err != nil {
		return nil, err
	}
	blocked := isBlocked(name)
	if u == nil && !blocked {
		if s.isDeclaredOff(name) {
			return resource.State{resource.FieldEnabled: resource.No, resource.FieldRunning: resource.No}, nil
		}
		return nil, nil
	}
	state := resource.State{}
	if u != nil && !u.isRunning() {
		left, err := s.leftover(u)
		if err != nil {
			return nil, err
		}
		if left != "" {
			state[resource.FieldLeftover] = left
		}
	}
	if blocked {
		// A blocked unit must be completely stopped, so one that is starting or stopping counts as running.
		state[resource.FieldEnabled] = resource.Blocked
		state[resource.FieldRunning] = resource.YesNo(u != nil && u.hasProcesses())
		return state, nil
	}
	state[resource.FieldEnabled] = resource.YesNo(u.isEnabled())
	state[resource.FieldRunning] = resource.YesNo(s.countsAsRunning(u))
	if u.isRunning() || u.isStarting() {
		state[resource.FieldInstance] = hex.EncodeToString(u.invocation)
	}
	if u.isRunning() {
		if u.restarts >= agent.CrashLoopRestarts && u.uptime < agent.CrashLoopUptime {
			state[resource.FieldFailure] = fmt.Sprintf("its program keeps exiting, and systemd has restarted it %d times; "+
				"see journalctl -u %s", u.restarts, name)
		}
	} else if u.active == "failed" || u.lostDaemon || strings.HasPrefix(u.sub, "auto-restart") {
		state[resource.FieldFailure] = u.failure()
	}
	return state, nil
}

// isDeclaredOff reports whether the named unit is declared as neither enabled nor running.
func (s *Driver) isDeclaredOff(name string) bool {
	isFalse := func(b *bool) bool { return b != nil && !*b }
	return slices.ContainsFunc(s.declared, func(r resource.Resource) bool {
		isNamed := r.Service != nil && r.Service.Name == name
		return isNamed && isFalse(r.Service.Enabled) && isFalse(r.Service.Running)
	})
}

// Put makes a service match its declaration.
func (s *Driver) Put(r *resource.Service) error {
	enabled := r.Enabled == nil || *r.Enabled
	running := r.Running == nil || *r.Running
	u, _ := s.readUnit(r.Name) // setState reports the error
	isAlias := u != nil && u.id != r.Name
	if isAlias && u.isEnabled() && !enabled {
		return fmt.Errorf("%s is an alias, which disabling may delete; declare %s instead", r.Name, u.id)
	}
	if u != nil && !running {
		if err := s.checkSocketsDeclared(u, s.readUnit); err != nil {
			return err
		}
	}
	if err := s.unblock(r.Name); err != nil {
		return err
	}
	return s.setState(r.Name, enabled, running)
}

// Restore returns a service that the agent has taken over to its original state, which is given in
// originalState.
func (s *Driver) Restore(name string, originalState resource.State) error {
	if err := s.unblock(name); err != nil {
		return err
	}
	return s.setState(name, originalState[resource.FieldEnabled] == resource.Yes, originalState[resource.FieldRunning] == resource.Yes)
}

// Stop stops and disables a service, and keeps its unit file. If Pause has added a drop-in file that keeps
// the service from starting, Stop removes the drop-in, unless another unit could then start the service.
func (s *Driver) Stop(name string) error {
	u, err := s.readUnit(name)
	if err != nil {
		return err
	}
	if u != nil {
		if err := s.setState(name, false, false); err != nil {
			return err
		}
	}
	if !isBlocked(name) {
		return nil
	}
	// Read the unit again, because disabling it has changed which units want it.
	if u, err = s.readUnit(name); err != nil {
		return err
	}
	if u != nil && s.hasStarter(u) {
		return nil
	}
	return s.unblock(name)
}

// Halt stops a service without disabling it.
func (s *Driver) Halt(name string) error {
	u, err := s.readFreshUnit(name)
	if errors.Is(err, errNoUnit) {
		return nil
	}
	if err != nil {
		return err
	}
	return s.stop(u)
}

// setState enables or disables a unit, and starts or stops it, skipping what is already as requested. A unit
// that should not run is stopped even if it cannot be enabled or disabled, as when its file is gone.
func (s *Driver) setState(name string, enabled, running bool) error {
	u, err := s.readFreshUnit(name)
	if errors.Is(err, errNoUnit) && !enabled && !running {
		return nil
	}
	if err != nil {
		return err
	}
	name = u.id // the given name may be an alias, which disabling the unit deletes
	if enabled || running {
		err = u.checkUsable(name)
	}
	if err != nil && !running {
		err = fmt.Errorf(`%w; to stop it without enabling it, also declare "enabled": false`, err)
	}
	if err == nil && enabled != u.isEnabled() {
		err = s.setEnabled(name, enabled, u)
	}
	if !running {
		return cmp.Or(s.stop(u), err)
	}
	if err != nil {
		return err
	}
	if u.isRunning() {
		return nil
	}
	if holder := s.socketHolder(u); holder != nil {
		return fmt.Errorf("systemd cannot start %s while %s is running; stop that first", name, holder.id)
	}
	return s.start(u)
}

// stop stops a unit, unless it has neither processes nor a queued job.
func (s *Driver) stop(u *unit) error {
	if !u.hasProcesses() && !u.hasJob {
		return nil
	}
	if err := s.runJob(u.id, "stop", s.bus.StopUnitContext); err != nil {
		return err
	}
	s.awaitExit(u)
	// If u is a socket, also stop a service that runs only because the socket has started it. That
	// service would keep the port open.
	if holder := s.socketHolder(u); holder != nil && !holder.isEnabled() && s.declarationOf(holder) == nil {
		s.Remarks.Add(u.id, "%s, which it had started, is stopped with it", holder.id)
		return s.runJob(holder.id, "stop", s.bus.StopUnitContext)
	}
	return nil
}

var errNoUnit = errors.New("this machine has no unit")

// readFreshUnit returns a unit as currently defined on disk, and makes systemd reload its unit files first
// if they may have changed. It returns errNoUnit for a unit that has neither a file nor a process.
func (s *Driver) readFreshUnit(name string) (*unit, error) {
	u, err := s.readUnit(name)
	if err != nil {
		return nil, err
	}
	if u != nil && !u.stale && s.loaded {
		return u, nil
	}
	if err := s.loadUnits(); err != nil {
		return nil, err
	}
	if u, err = s.readUnit(name); err != nil {
		return nil, err
	}
	if u == nil {
		return nil, fmt.Errorf("%w %s; declare its package or unit file before the service", errNoUnit, name)
	}
	return u, nil
}

// loadUnits makes systemd reread all unit files, as systemctl daemon-reload does.
func (s *Driver) loadUnits() error {
	bus, err := s.connect()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), reloadTimeout)
	defer cancel()
	if err := bus.ReloadContext(ctx); err != nil {
		return fmt.Errorf("cannot reload systemd's unit files: %w", err)
	}
	s.loaded, s.unitsChanged = true, false
	return nil
}

// checkUsable returns an error if the unit cannot be started at all.
func (u *unit) checkUsable(name string) error {
	switch u.load {
	case "loaded":
		return nil
	case "masked":
		return fmt.Errorf("%s is masked, and the agent does not override that; run systemctl unmask %s", name, name)
	}
	return fmt.Errorf("systemd cannot use the unit file of %s (%s): %s", name, u.load, u.loadError)
}

// setEnabled enables or disables a service at boot.
func (s *Driver) setEnabled(name string, enabled bool, u *unit) error {
	if u.file == "generated" {
		// The unit stands for a SysV init script, which only systemctl can enable or disable.
		verb := "disable"
		if enabled {
			verb = "enable"
		}
		out, err := tool.Run([]string{"systemctl", "--no-ask-password", verb, name}, callTimeout, nil)
		return tool.WithOutput(err, out)
	}
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	if !enabled {
		// The unit file may be a link to a file outside systemd's directories. Disabling the unit
		// deletes that link too, so create it again afterward.
		link := UnitDir + "/" + name
		target, _ := os.Readlink(link)
		if _, err := s.bus.DisableUnitFilesContext(ctx, []string{name}, false); err != nil {
			return fmt.Errorf("cannot disable %s: %w", name, err)
		}
		if target != "" {
			if err := os.Symlink(target, link); err != nil && !errors.Is(err, os.ErrExist) {
				return fmt.Errorf("cannot keep the link to the unit file of %s: %w", name, err)
			}
		}
		return s.loadUnits()
	}
	hasInstallSection, _, err := s.bus.EnableUnitFilesContext(ctx, []string{name}, false, false)
	if err != nil {
		return fmt.Errorf("cannot enable %s: %w", name, err)
	}
	if !hasInstallSection && u.file != "indirect" {
		return fmt.Errorf("cannot enable %s: its unit file has no [Install] section, so it starts only when another unit wants it; "+
			"declare \"enabled\": false, or declare the unit that wants it", name)
	}
	return s.loadUnits()
}

// Restart restarts a service with its current unit file.
func (s *Driver) Restart(name string) error {
	u, err := s.readFreshUnit(name)
	if err != nil {
		return err
	}
	if err := u.checkUsable(name); err != nil {
		return err
	}
	if s.mayOutliveStop(u) {
		// Stop and start in separate steps, so that the start can check that the old process has ended.
		if err := s.Halt(name); err != nil {
			return err
		}
		return s.setState(name, u.isEnabled(), true)
	}
	err = s.runJob(name, "restart", s.bus.RestartUnitContext)
	if err == nil {
		return nil
	}
	holder := s.socketHolder(u)
	if holder == nil {
		return err
	}
	// The unit is a socket, and systemd refuses to open it again while its service holds the old socket.
	// Stop that service, and start both units.
	if err := s.runJob(holder.id, "stop", s.bus.StopUnitContext); err != nil {
		return err
	}
	return errors.Join(s.runJob(name, "start", s.bus.StartUnitContext), s.runJob(holder.id, "start", s.bus.StartUnitContext))
}

// Reload makes a running service reread its configuration.
func (s *Driver) Reload(name string) error {
	u, err := s.readFreshUnit(name)
	if err != nil {
		return err
	}
	if !u.canReload {
		return fmt.Errorf("%s does not support reloading; use restart_on instead of reload_on", name)
	}
	return s.runJob(name, "reload", s.bus.ReloadUnitContext)
}
