package host

import (
	"context"
	"encoding/json"
	"log/slog"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/tool"
)

// toolPath is the search path for tools on this system.
const toolPath = tool.Path

// systemUsage lists the commands specific to this system.
const systemUsage = `  apply FILE apply a local declaration in JSON or YAML (preview with --dry-run)
  owned      list the resources that the agent manages
  restore    restore the original of an adopted resource
  adopt      resolve a conflict on an adopted resource: take or keep
  reconcile  apply the last declaration from the control plane now, or bootstrap
             a control plane from a bundle (preview with --dry-run)
  pause      leave this machine as it is for a time: --for 12h --reason TEXT
  resume     end a pause now
  briefing   show the result of the last apply for each resource
  quorum     open encrypted disks with the trust quorum's recovery key
  certificate
             keep a placement's TLS certificate current (run by modules)
  fetch-replica
             get the files of a replica of musterd (run by the module musterd)
  install-service
             run this program as a systemd service, if no package does
  rollback   roll back a failing agent version (run by the systemd unit)
  setup      run the setup described by the environment (sent over the boot bus)
`

// systemCommands holds the commands that are specific to this system.
var systemCommands = map[string]func(context.Context, *env) error{
	"setup":           setupCommand,
	"apply":           applyFile,
	"owned":           ownedCommand,
	"restore":         restoreCommand,
	"adopt":           adoptCommand,
	"reconcile":       reconcileCommand,
	"pause":           pauseCommand,
	"resume":          resumeCommand,
	"briefing":        briefingCommand,
	"rollback":        rollbackCommand,
	"install-service": installServiceCommand,
	"quorum":          quorumCommand,
	"fetch-replica":   fetchReplicaCommand,
	"certificate":     certificateCommand,
}

func newMachine(log *slog.Logger) system { return linuxSystem{linux.New(log)} }

// linuxSystem implements system for Linux.
type linuxSystem struct{ *linux.Machine }

// Devices lists the disks without reading their contents. The control plane identifies the machine by this
// list, so the list omits the serial numbers and WWNs of disks that other machines may also see. The method
// Disks omits them too, and only Survey includes them.
func (m linuxSystem) Devices() ([]api.Disk, error) {
	disks, err := hardware.ReadAllDisks(m.Sys, m.Proc, m.Dev)
	return m.ClearSharedIdentities(disks), err
}

func (m linuxSystem) Disks() ([]api.Disk, error) {
	disks, err := m.Machine.Disks()
	return m.ClearSharedIdentities(disks), err
}

func (m linuxSystem) Survey() ([]api.Disk, error) {
	disks, err := m.Machine.Disks()
	m.MarkFaults(disks)
	return disks, err
}

func (m linuxSystem) Identify(uuid string) { m.UUID = uuid }
func (m linuxSystem) Prepare() error       { return restoreBootOrder() }

var _ stateRecoverer = linuxSystem{}

func (m linuxSystem) RecoverState(state string) error { return m.DataDisks.RecoverState(state) }

// Foreign would list the workloads that muster does not manage, but on Linux it returns nil. There the
// agent's main loop reports those workloads, because only the loop has the record of what the agent manages.
func (m linuxSystem) Foreign() []api.ForeignName { return nil }

func (m linuxSystem) Await(ctx context.Context, file string) error { return linux.Await(ctx, file) }

func (m linuxSystem) Describe(f inventory.Facts) (json.RawMessage, error) {
	f.RootMiB, f.Revisions = hardware.RootMiB(), m.Revisions(f.Disks)
	return inventory.Redact(f.Sysinfo())
}

// linuxMachine returns the machine with its Linux-only methods.
func (e *env) linuxMachine() *linux.Machine { return e.machine.(linuxSystem).Machine }
