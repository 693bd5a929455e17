package host

import (
	"context"
	"errors"
	"flag"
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
	"muster.internal/internal/proto/setup"
)

// stateDir is where a machine keeps its state that is not started from a
// platform image.
const stateDir = "/var/lib/muster-host"

// A stateMover moves the host's state off a disk, as linux.Machine does.
type stateMover interface {
	MoveState(state, at string) error
	RecoverState(state string) error
	EraseOldState(state string) (at string, err error)
}

// run lives as a node, with the credential of its state directory, once there
// is one; or, in an initrd, as what the disks and the boot server say that it is.
func run(ctx context.Context, e *env) error {
	state, boot, supervised := stateDir, false, false
	err := e.flags("run", func(f *flag.FlagSet) {
		f.StringVar(&state, "state", stateDir, "directory with the credential")
		f.BoolVar(&supervised, "supervised", false, "it is started again when it ends: so it ends once another version of it was installed, and keeps the one that was linked, for a bad one to be rolled back to")
		f.BoolVar(&boot, "boot", false, "this machine was started from a platform image")
	})
	if err != nil {
		return err
	}
	if boot {
		return started(ctx, e)
	}
	if m, moves := e.machine.(stateMover); moves { // before anything is read of the state
		if err := m.RecoverState(state); err != nil {
			return err
		}
	}
	for {
		c, err := hosted(ctx, e, credentialFile(state))
		if err != nil {
			return ended(ctx, err)
		}
		e.machine.Identify(c.ServerUUID)
		if err := e.machine.Prepare(); err != nil {
			e.say("%v", err) // it is a node without that, too
		}
		if err = node(ctx, e, state, c, supervised); !errors.Is(err, agent.ErrRetired) && !errors.Is(err, agent.ErrReplaced) {
			if errors.Is(err, agent.ErrUpdated) {
				e.say("%v", err)
				return nil
			}
			return ended(ctx, err)
		}
		e.say("%v", err)
	}
}

// hosted is the life of a machine that belongs to no fleet: nothing is asked and
// nothing is done, until somebody gives it a credential.
func hosted(ctx context.Context, e *env, file string) (setup.Credential, error) {
	waited := false
	for {
		c, err := credential.Load(file)
		if !errors.Is(err, fs.ErrNotExist) {
			return c, err
		}
		if !waited {
			e.say("hosted: there is no credential in %s, and nothing is done without one; `muster-host enrol` and `muster-host register` bring it", filepath.Dir(file))
			waited = true
			debug.FreeOSMemory()
		}
		if err := e.machine.Await(ctx, file); err != nil {
			return setup.Credential{}, err
		}
	}
}

// credentialFile is where a state directory has the credential.
func credentialFile(state string) string { return filepath.Join(state, "credential") }

// identityFile is where it has the key pair with its certificate.
func identityFile(state string) string { return filepath.Join(state, "identity.pem") }

// ended makes a wish to end no error.
func ended(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// live speaks to the control plane until ctx ends, and is told nothing but when
// to speak again: the life of a node without a store.
func live(ctx context.Context, e *env, c setup.Credential, once bool) error {
	remote, err := client.New(c.URL, c.APIKey, client.Trust{CA: []byte(c.CA)})
	if err != nil {
		return err
	}
	defer remote.Close()
	return agent.RunHeartbeat(&line{ctx: ctx, e: e, remote: remote, epoch: c.Epoch}, once)
}

// A line is a node's line to its control plane, for package host.
type line struct {
	ctx    context.Context
	e      *env
	remote api.AgentService
	epoch  int64

	foreign []api.ForeignName // as the control plane knows them
	looked  time.Time         // for them
}

// describeEvery is how often a node looks whether it is still what it said.
const describeEvery = 10 * time.Minute

func (l *line) Refresh() error {
	f, err := sysinfo(l.e)
	if err != nil {
		return err
	}
	f.Foreign = l.e.machine.Foreign()
	r := api.RefreshRequest{Epoch: l.epoch, Disks: f.Disks, Version: api.Build}
	if h, err := os.Hostname(); err == nil && h != "localhost" && api.ValidHostname(h) {
		r.Hostname = h // else it keeps the one that was chosen for it
	}
	if r.Sysinfo, err = l.e.machine.Describe(f); err != nil {
		return err
	}
	if _, err = l.remote.Refresh(l.ctx, r); err == nil {
		l.foreign, l.looked = f.Foreign, time.Now()
	}
	return err
}

// Beat refreshes first when workloads have come or gone: a reset goes by them.
func (l *line) Beat() (int, error) {
	if time.Since(l.looked) >= describeEvery {
		if now := l.e.machine.Foreign(); now != nil && (l.foreign == nil || !slices.Equal(now, l.foreign)) {
			if err := l.Refresh(); err != nil {
				l.looked = time.Now().Add(time.Minute - describeEvery) // soon again, with heartbeats between
				return 0, err
			}
		}
		l.looked = time.Now()
	}
	r, err := l.remote.Heartbeat(l.ctx, api.Heartbeat{Version: api.Build})
	return r.NextSeconds, err
}

func (l *line) Log(text string)             { l.e.say("%s", text) }
func (l *line) Rand() float64               { return rand.Float64() }
func (l *line) Pause(d time.Duration) error { return pause(l.ctx, d) }

func pause(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
