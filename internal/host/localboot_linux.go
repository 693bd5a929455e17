package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/efiboot"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/host/state"
	"muster.internal/internal/host/storage"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// refusedBootDelay is how long a machine that may not boot from its disks waits before it
	// tries the network again.
	refusedBootDelay = time.Minute
	// bootDiskRetry is the delay after a failure to update the EFI partitions.
	bootDiskRetry = time.Minute
	// trialContactRetry is the delay after a new image has failed to reach the control plane.
	trialContactRetry = 15 * time.Second
)

// refuseLocalBoot ends a boot from disk before any workload has started.
func (e *env) refuseLocalBoot(ctx context.Context, reason string) error {
	e.logf("refusing to boot from disk: %s; trying the network again in %s", reason, refusedBootDelay)
	v, err := efiboot.Open()
	if err == nil {
		err = v.BootNextFromNetwork()
	}
	if err != nil {
		e.logf("cannot ask the firmware to boot from the network: %v", err)
	}
	if ctxtime.Sleep(ctx, refusedBootDelay) != nil {
		return nil
	}
	return linux.Reboot()
}

// localBootBlocker returns why a node that has booted from its disks must not enter its root,
// or "". It asks in the initrd, because systemd starts enabled workloads before the agent.
// Silence allows the boot.
func (e *env) localBootBlocker(ctx context.Context, args agent.Args, c setup.Credential) string {
	dir := filepath.Dir(filepath.Join(e.linuxMachine().Root, api.PoolName, setup.CredentialPath))
	if hasTombstone(dir) { // this disk was absent, or the power failed, when the others were cleared
		e.disableLocalBoot()
		return "this node was expunged"
	}
	err := e.checkCredential(ctx, dir, c)
	if p, ok := errors.AsType[*api.Problem](err); ok && p.Type == api.TypeExpunged {
		e.disableLocalBoot()
	}
	if erasejob.IsRejected(err) {
		return "the control plane rejects this node: " + err.Error()
	}
	return booterRefusal(ctx, args.LocalBootURL())
}

// hasTombstone reports whether the agent whose state is in dir has learned of its expunge.
func hasTombstone(dir string) bool {
	d, err := state.Open(dir, lockWait)
	if err != nil {
		return false
	}
	defer d.Close()
	var saved agent.PersistedState
	return d.Load(stateRecord, &saved) == nil && saved.CutOff != ""
}

func (e *env) checkCredential(ctx context.Context, dir string, c setup.Credential) error {
	if _, err := os.Stat(nextFile(dir)); err == nil {
		// An interrupted key rotation may have revoked c, and only the agent can complete it.
		return nil
	}
	remote, err := e.newKeyClient(dir, c)
	if err != nil {
		return err
	}
	defer remote.Close()
	ctx, cancel := context.WithTimeout(ctx, booterTimeout)
	defer cancel()
	_, err = remote.Heartbeat(ctx, api.Heartbeat{})
	return err
}

// booterRefusal returns the booter's reason for refusing a boot from disk, or "".
func booterRefusal(ctx context.Context, url string) string {
	ctx, cancel := context.WithTimeout(ctx, booterTimeout)
	defer cancel()
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return ""
	}
	q.Close = true
	resp, err := http.DefaultClient.Do(q)
	if err != nil {
		return ""
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusConflict {
		return ""
	}
	reason, _ := io.ReadAll(io.LimitReader(resp.Body, 300))
	return fmt.Sprintf("the booter answers %q", strings.TrimSpace(string(reason)))
}

// beginTrial arranges for a fallback if this is the first boot of a new image. It needs neither a
// NIC nor a disk, whose drivers the image may lack. Call the result once the pool is open.
func (e *env) beginTrial(args agent.Args) (poolOpened func()) {
	m, name := e.linuxMachine(), api.ParseImageRef(args.Image).Name
	report := func(err error) {
		if err != nil {
			e.logf("cannot update the fallback from image %s: %v", name, err)
		}
	}
	if args.Local { // the trial, if there was one, has ended in its fallback
		return func() { report(m.LocalBoot.EndTrial()) }
	}
	if args.Mode != string(agent.RoleNode) || args.Root == "" {
		return func() {}
	}
	id, _ := bootID()
	isTrial, err := m.LocalBoot.BeginTrial(agent.Trial{Image: args.Image, BootID: id})
	if report(err); !isTrial {
		return func() {}
	}
	e.logf("trying the new image %s; until its agent links, any restart falls back to the disks", name)
	// The deadlines count from the kernel's start, because this process restarts after a failure.
	// It ends when the root is mounted.
	deadline := time.AfterFunc(agent.TrialDeadline-momentOf("").Up, func() {
		e.logf("image %s has not mounted its root in time; restarting", name)
		report(linux.Reboot())
	})
	return func() {
		deadline.Reset(agent.TrialRootDeadline - momentOf("").Up)
		report(m.LocalBoot.ContinueTrial())
	}
}

// contactDuringTrial shows that a new image reaches the control plane. The agent links only after
// its first apply, which takes long in a fresh root.
func (l *link) contactDuringTrial(remote *client.Client) {
	for m := l.e.linuxMachine(); m.LocalBoot.AwaitsTrialContact(); {
		ctx, cancel := context.WithTimeout(l.ctx, trialContactRetry)
		_, err := remote.Heartbeat(ctx, api.Heartbeat{})
		if cancel(); err == nil && m.LocalBoot.RecordTrialContact() == nil || ctxtime.Sleep(l.ctx, trialContactRetry) != nil {
			return
		}
	}
}

// disableLocalBoot makes a machine that has left the fleet depend on the booter again.
func (e *env) disableLocalBoot() {
	if n, err := e.linuxMachine().LocalBoot.DisableLocalBoot(); err != nil {
		e.logf("cannot make the disks unbootable: %v", err)
	} else if n > 0 {
		e.logf("cleared %s", api.Count(n, "EFI partition"))
	}
}

// An efiUpdater keeps the EFI partitions of a linked node up to date, in the background.
type efiUpdater struct {
	status atomic.Pointer[api.LocalBoot]
	pool   digest // at the last update
	wake   chan struct{}
	stop   func() // nil unless it is running
}

// localBootStatus returns nil for a node that has no EFI partitions.
func (l *link) localBootStatus(p *inventory.Pool) *api.LocalBoot {
	if status := l.efiUpdater.status.Load(); status != nil {
		return status
	}
	if l.image == "" || !l.e.linuxMachine().HasBootDisks(p) {
		return nil
	}
	return &api.LocalBoot{}
}

// updateEFIPartitions updates the EFI partitions if the pool has changed. It must be called only
// once the control plane has accepted a request on the link, which makes the image good.
func (l *link) updateEFIPartitions(profile inventory.Profile) {
	k := &l.efiUpdater
	if profile.LocalBoot == nil || digestOf(profile.Pool) == k.pool {
		return
	}
	if k.pool = digestOf(profile.Pool); k.stop != nil {
		notify(k.wake)
		return
	}
	ctx, cancel := context.WithCancel(l.ctx)
	var running sync.WaitGroup
	k.wake, k.stop = make(chan struct{}, 1), func() { cancel(); running.Wait() }
	running.Go(func() { l.runEFIUpdater(ctx) })
}

func (l *link) runEFIUpdater(ctx context.Context) {
	m, k := l.e.linuxMachine(), &l.efiUpdater
	line, _ := os.ReadFile("/proc/cmdline")
	args, _ := agent.ParseArgs(string(line))
	for saved := args.Local; ; {
		var err error
		if !saved {
			err = m.LocalBoot.SaveGoodBoot(ctx, string(line))
			saved = err == nil
		}
		status, syncErr := m.LocalBoot.SyncBootDisks(!args.Local)
		var retry <-chan time.Time
		if err != nil && errors.Is(syncErr, storage.ErrNoGoodBoot) { // report only why there is nothing to copy
			syncErr = nil
		}
		if err = errors.Join(err, syncErr); err != nil {
			status.Problem, retry = setup.CutReason(strings.ReplaceAll(err.Error(), "\n", "; ")), time.After(bootDiskRetry)
		}
		if old := k.status.Load(); old == nil || *old != status {
			k.status.Store(&status)
			if l.Log("boots from: " + api.NodeDetail{LocalBoot: &status}.BootSources()); err != nil {
				l.Log(status.Problem)
			}
			notify(l.monitor.updates)
		}
		select {
		case <-ctx.Done():
			return
		case <-k.wake:
		case <-retry:
		}
	}
}

func (l *link) stopEFIUpdater() {
	if k := &l.efiUpdater; k.stop != nil {
		k.stop()
		k.stop = nil
	}
}

// clearEFIPartitions clears the EFI partitions. If the node is accepted again, they are written anew.
func (l *link) clearEFIPartitions() {
	if l.stopEFIUpdater(); l.image != "" {
		l.e.disableLocalBoot()
	}
	l.efiUpdater.status.Store(nil)
	// The control plane must accept a profile first.
	l.efiUpdater.pool, l.reporting.described, l.reporting.describedAt = digest{}, digest{}, 0
	l.reporting.uploads.Forget()
}
