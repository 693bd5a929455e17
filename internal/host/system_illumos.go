package host

import (
	"context"
	"fmt"
	"log/slog"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/illumos"
	"muster.internal/internal/proto/setup"
)

// toolPath is the search path for tools on this system.
const toolPath = illumos.Path

// systemUsage lists the commands specific to this system.
const systemUsage = `  smf        print the SMF manifest for running muster-host as a service
  setup      always fails: muster-host does not set up illumos machines
`

var systemCommands = map[string]func(context.Context, *env) error{"setup": setupCommand, "smf": smfCommand}

func newMachine(log *slog.Logger) system { return illumos.New(log) }

// runNode runs a node. On illumos it only sends heartbeats.
func runNode(ctx context.Context, e *env, dir string, c setup.Credential, _ bool) error {
	return runHeartbeat(ctx, e, dir, c, false)
}

// replaceIdentity only calls the function store, which saves the new credential. On illumos the agent
// keeps no other state that belongs to the previous identity.
func replaceIdentity(_ string, _ bool, _ func(string), store func() error) error { return store() }

// smfCommand prints the service manifest, to be saved where SmartOS imports manifests
// at boot.
func smfCommand(_ context.Context, e *env) error {
	if err := e.parseFlags("smf", nil); err != nil {
		return err
	}
	_, err := e.out.Write(illumos.Manifest)
	return err
}

// setupCommand reports a failed setup and changes nothing, so that whoever requested the
// setup learns the reason immediately.
func setupCommand(_ context.Context, e *env) error {
	r := agent.Failed(illumos.ErrSetup)
	fmt.Fprintln(e.out, r.Line)
	return exitStatus(r.Exit)
}

// runNetbooted fails, because muster-host is never PID 1 on illumos.
func runNetbooted(context.Context, *env) error { return illumos.ErrBoot }

func runInit() error { return illumos.ErrBoot }

// readRollback reports that no update was rolled back, because only the systemd unit on Linux does that.
func readRollback(string) (*resource.AgentRollback, bool) { return nil, false }

// rebootWhenNetbootIsDue does nothing, because only a BMC or a person restarts an illumos machine.
func (e *env) rebootWhenNetbootIsDue(context.Context, string) {}

// firstBoot returns nil, because only cloud images have a first boot to report, and those run Linux.
func (e *env) firstBoot() *api.FirstBoot { return nil }
