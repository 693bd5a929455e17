package host

import (
	"context"
	"encoding/json"
	"log/slog"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/linux"
)

// toolPath is where this system keeps its tools.
const toolPath = linux.Path

// systemUsage are the commands that only this system has.
const systemUsage = `  apply FILE what a declaration says, JSON or YAML, by hand (--dry-run shows it)
  owned      what this host answers for on this machine
  restore    an adopted file as it was found
  adopt      resolve what was adopted and is not as declared: take or keep
  reconcile  what the control plane declared last, now (--dry-run shows it);
             without one, raise one from the bundle that this machine carries
  briefing   how the last apply went, resource by resource
  rollback   look whether the installed version may be tried (run by the unit)
  setup      do the setup that the environment describes (sent over the boot bus)
`

var systemCommands = map[string]func(context.Context, *env) error{
	"setup": doSetup, "apply": applyFile, "owned": owned, "restore": restore,
	"adopt": adopt, "reconcile": reconcile, "briefing": briefing,
	"rollback": rollBack,
}

func newMachine(log *slog.Logger) system { return onLinux{linux.New(log)} }

// onLinux is a Linux machine.
type onLinux struct{ *linux.Machine }

// Devices and Disks say which machine this is; Survey only what there is.
func (m onLinux) Devices() ([]api.Disk, error) {
	disks, err := linux.ReadDisks(m.Sys, m.Proc, m.Dev)
	return m.ClearSharedIdentities(disks), err
}

func (m onLinux) Disks() ([]api.Disk, error) {
	disks, err := m.Machine.Disks()
	return m.ClearSharedIdentities(disks), err
}

func (m onLinux) Survey() ([]api.Disk, error) { return m.Machine.Disks() }
func (m onLinux) Identify(uuid string)        { m.UUID = uuid }
func (m onLinux) Prepare() error              { return nil }

// Foreign are named over the link here, which knows what is the host's own.
func (m onLinux) Foreign() []api.ForeignName { return nil }

func (m onLinux) Await(ctx context.Context, file string) error { return linux.Await(ctx, file) }

func (m onLinux) Describe(f inventory.Facts) (json.RawMessage, error) {
	f.RootMiB, f.Revisions = linux.RootMiB(), m.Revisions(f.Disks)
	return inventory.Redact(f.Sysinfo())
}

// linux is the machine with all that only Linux can do.
func (e *env) linux() *linux.Machine { return e.machine.(onLinux).Machine }
