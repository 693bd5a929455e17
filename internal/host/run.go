package host

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/quiet"
)

// stateDir is the state directory of a machine that was not booted from an image.
const stateDir = "/var/lib/muster-host"

// shortRunsFile is where the unit muster-host.service counts how often the agent has exited soon after
// starting. The unit uses the count to delay the next start.
const shortRunsFile = "/run/muster-host.starts"

// beginQuiet affects the whole process, so tests that run many agents and control planes in one process
// replace it.
var beginQuiet = quiet.Begin

// A stateRecoverer is a machine on which the agent can move its state directory off a disk that is
// being removed.
type stateRecoverer interface {
	// RecoverState cleans up after an interrupted move.
	RecoverState(state string) error
}

// runAgent implements "muster-host run". It waits for a credential in the state
// directory and then runs as a node. In an initrd, the disks and the boot parameters
// determine the role instead.
func runAgent(ctx context.Context, e *env) (err error) {
	var state string
	var boot, supervised bool
	err = e.parseFlags("run", func(f *flag.FlagSet) {
		f.StringVar(&state, "state", stateDir, "state directory that holds the credential")
		f.BoolVar(&supervised, "supervised", false, "a supervisor restarts the agent: exit when another version is installed, "+
			"and save the last version that connected for rollback")
		f.BoolVar(&boot, "boot", false, "this machine was booted from an image")
	})
	if err != nil {
		return err
	}
	defer func() {
		if supervised && err == nil {
			// The agent was stopped or updated, not failing, so its next start need not be delayed.
			os.Remove(shortRunsFile)
		}
	}()
	if boot {
		return runNetbooted(ctx, e)
	}
	// An interrupted move of the state directory must be cleaned up before anything reads the state.
	if m, ok := e.machine.(stateRecoverer); ok {
		if err := m.RecoverState(state); err != nil {
			return err
		}
	}
	defer beginQuiet()()
	go e.rebootWhenNetbootIsDue(ctx, state)

	// Each iteration runs the machine as one node, until it is retired or re-enrolled.
	for {
		e.standing.HasLeft.Store(true) // until there is a credential, the machine is not in any fleet
		c, err := awaitCredential(ctx, e, credentialFile(state))
		e.standing.HasLeft.Store(false)
		if err != nil {
			return ignoreIfCanceled(ctx, err)
		}
		e.machine.Identify(c.ServerUUID)
		if err := e.machine.Prepare(); err != nil {
			e.logf("%v", err) // not fatal: the node works without this preparation
		}
		err = runNode(ctx, e, state, c, supervised)
		switch {
		case errors.Is(err, agent.ErrRetired), errors.Is(err, agent.ErrReplaced):
			e.logf("%v", err)
		case errors.Is(err, agent.ErrUpdated):
			e.logf("%v", err)
			return nil
		default:
			return ignoreIfCanceled(ctx, err)
		}
	}
}

// awaitCredential blocks until a credential exists. Until then the machine is "hosted":
// it belongs to no fleet, sends nothing and changes nothing.
func awaitCredential(ctx context.Context, e *env, file string) (setup.Credential, error) {
	waited := false
	for {
		c, err := credential.Load(file)
		if !errors.Is(err, fs.ErrNotExist) {
			return c, withRecoveryAdvice(err)
		}
		if !waited {
			e.logf("hosted: waiting for a credential in %s; run `muster-host enroll` or `muster-host register` to get one", filepath.Dir(file))
			waited = true
			debug.FreeOSMemory()
		}
		if err := e.machine.Await(ctx, file); err != nil {
			return setup.Credential{}, err
		}
	}
}

// withRecoveryAdvice adds the way back to an error that says that a credential is damaged. It returns any
// other error, or nil, as it is.
func withRecoveryAdvice(err error) error {
	if !errors.Is(err, credential.ErrDamaged) {
		return err
	}
	return fmt.Errorf("%w; to reconnect as the same node with its declaration, issue a token with "+
		"`muster auth token issue --as NODE`, and run `muster-host enroll --again` here", err)
}

// credentialFile returns the path of the credential in a state directory.
func credentialFile(state string) string { return filepath.Join(state, "credential") }

// identityFile returns the path of the key pair and certificate in a state directory.
func identityFile(state string) string { return filepath.Join(state, "identity.pem") }

// ignoreIfCanceled returns nil if ctx is done, and err otherwise.
func ignoreIfCanceled(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// runHeartbeat runs a node that applies no declarations. It only sends its inventory and heartbeats, until
// ctx ends. The argument state is the state directory, or "" if there is none. If stopIfRefused is true, it
// returns agent.ErrRefused if the control plane rejects the credential from the start.
func runHeartbeat(ctx context.Context, e *env, state string, c setup.Credential, stopIfRefused bool) error {
	remote, err := e.newKeyClient(state, c)
	if err != nil {
		return err
	}
	defer remote.Close()
	defer beginQuiet()()
	return agent.RunHeartbeat(&heartbeatClient{ctx: ctx, e: e, remote: remote, attempt: c.Attempt}, stopIfRefused)
}

// newKeyClient returns a client that authenticates with the agent key.
func (e *env) newKeyClient(state string, c setup.Credential) (*client.Client, error) {
	addresses, err := e.learnAddresses(state, c)
	if err != nil {
		return nil, err
	}
	return client.NewWithAddresses(addresses, c.APIKey, client.Trust{CA: []byte(c.CA)})
}

// A heartbeatClient implements agent.Transport with the API client.
type heartbeatClient struct {
	ctx     context.Context
	e       *env
	remote  api.AgentService
	attempt int64 // number of the setup attempt that created the credential

	foreign   []api.ForeignName // unmanaged workloads last sent to the control plane
	checkedAt time.Time         // when foreign was last checked
}

// newRefreshRequest describes the machine. It also returns the unmanaged workloads in that description.
func newRefreshRequest(e *env, attempt int64) (r api.RefreshRequest, foreign []api.ForeignName, err error) {
	f, err := collectFacts(e)
	if err != nil {
		return r, nil, err
	}
	f.Foreign = e.machine.Foreign()
	r = api.RefreshRequest{Attempt: attempt, Disks: f.Disks, Version: api.Build}
	if h, err := os.Hostname(); err == nil && h != "localhost" && api.ValidHostname(h) {
		r.Hostname = h // otherwise the node keeps its assigned hostname
	}
	r.FirstBoot = e.firstBoot()
	r.Sysinfo, err = e.machine.Describe(f)
	return r, f.Foreign, err
}

// Refresh sends the machine's inventory.
func (l *heartbeatClient) Refresh() error {
	r, foreign, err := newRefreshRequest(l.e, l.attempt)
	if err != nil {
		return err
	}
	_, err = l.remote.Refresh(l.ctx, r)
	// Record whether the response shows that the node has left the fleet.
	l.e.standing.Note(err)
	if err != nil {
		return err
	}
	l.foreign, l.checkedAt = foreign, time.Now()
	return nil
}

// Beat sends a heartbeat, and returns the seconds until the next is due. It first resends the inventory
// if the workloads that muster does not manage have changed, because the safety check before a factory
// reset relies on the list of those workloads.
func (l *heartbeatClient) Beat() (int, error) {
	if time.Since(l.checkedAt) >= nodeclient.InventoryInterval {
		foreign := l.e.machine.Foreign() // nil if unknown
		changed := l.foreign == nil || !slices.Equal(foreign, l.foreign)
		if foreign != nil && changed {
			if err := l.Refresh(); err != nil {
				l.checkedAt = time.Now().Add(time.Minute - nodeclient.InventoryInterval) // retry in a minute, with heartbeats in between
				return 0, err
			}
		}
		l.checkedAt = time.Now()
	}
	r, err := l.remote.Heartbeat(l.ctx, api.Heartbeat{Version: api.Build})
	// Record whether the response shows that the node has left the fleet.
	l.e.standing.Note(err)
	return r.NextSeconds, err
}

func (l *heartbeatClient) Log(text string)             { l.e.logLimited(text) }
func (l *heartbeatClient) Rand() float64               { return rand.Float64() }
func (l *heartbeatClient) Pause(d time.Duration) error { return ctxtime.Sleep(l.ctx, d) }
