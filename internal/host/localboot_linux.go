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
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// refusedBootDelay is how long a machine that may not boot from its disks waits before it
	// tries the network again.
	refusedBootDelay = time.Minute
	// bootDiskRetry is the delay after a failure to update the EFI partitions.
	bootDiskRetry = time.Minute
	// initrdTrialDeadline is how long a new image may take to fetch and mount its root.
	initrdTrialDeadline = 30 * time.Minute
)

// refuseLocalBoot ends a boot from disk before any workload has started.
func (e *env) refuseLocalBoot(ctx context.Context, reason string) error {
	e.logf("refusing to boot from disk: %s; trying the network again in %s", reason, refusedBootDelay)
	if ctxtime.Sleep(ctx, refusedBootDelay) != nil {
		return nil
	}
	return linux.Reboot()
}

// localBootBlocker returns why a node that has booted from its disks must not enter its root,
// or "". It asks in the initrd, because systemd starts enabled workloads before the agent.
// Silence allows the boot.
func (e *env) localBootBlocker(ctx context.Context, args agent.Args, c setup.Credential) string {
	m := e.linuxMachine()
	err := e.checkCredential(ctx, filepath.Dir(filepath.Join(m.Root, api.PoolName, setup.CredentialPath)), c)
	if p, ok := errors.AsType[*api.Problem](err); ok && p.Type == api.TypeExpunged {
		e.disableLocalBoot()
	}
	if erasejob.IsRejected(err) {
		return "the control plane rejects this node: " + err.Error()
	}
	return booterRefusal(ctx, args.LocalBootURL())
}

func (e *env) checkCredential(ctx context.Context, state string, c setup.Credential) error {
	if _, err := os.Stat(nextFile(state)); err == nil {
		// An interrupted key rotation may have revoked c, and only the agent can complete it.
		return nil
	}
	addresses, err := e.learnAddresses(state, c)
	if err != nil {
		return err
	}
	remote, err := client.NewWithAddresses(addresses, c.APIKey, client.Trust{CA: []byte(c.CA)})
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

// tryImage watches over the first boot of a new image, and reboots from the disks at its
// second. It returns an error only if that reboot fails.
func (e *env) tryImage(args agent.Args) error {
	m, name := e.linuxMachine(), api.ParseImageRef(args.Image).Name
	id, _ := bootID()
	step, err := m.RecordBoot(args, id)
	switch {
	case err != nil:
	case step == agent.TrialBegin:
		e.logf("trying the new image %s", name)
		time.AfterFunc(initrdTrialDeadline, func() { _ = linux.Reboot() }) // this process ends when the root is mounted
		err = m.SetTrialDeadline()
	case step == agent.TrialFallBack:
		if err = m.BootNextFromDisk(); err == nil {
			e.logf("image %s did not link at its first boot; falling back to the image on disk", name)
			return linux.Reboot()
		}
	}
	if err != nil {
		e.logf("continuing with image %s, without a fallback: %v", name, err)
	}
	return nil
}

func (e *env) disableLocalBoot() {
	if err := e.linuxMachine().DisableLocalBoot(); err != nil {
		e.logf("cannot make the disks unbootable: %v", err)
	}
}

// A bootKeeper keeps the EFI partitions of a linked node up to date, in the background.
type bootKeeper struct {
	status atomic.Pointer[api.LocalBoot]
	pool   digest // at the last update
	wake   chan struct{}
	stop   func() // nil unless it is running
}

// localBootStatus returns nil for a node that has no EFI partitions.
func (l *link) localBootStatus(p *inventory.Pool) *api.LocalBoot {
	if status := l.bootKeeper.status.Load(); status != nil {
		return status
	}
	if l.image == "" || !l.e.linuxMachine().HasBootDisks(p) {
		return nil
	}
	return &api.LocalBoot{}
}

// keepBootDisks updates the EFI partitions if the pool has changed. It must be called only
// once the control plane has accepted a request on the link, which makes the image good.
func (l *link) keepBootDisks(profile inventory.Profile) {
	k := &l.bootKeeper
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
	running.Go(func() { l.runBootKeeper(ctx) })
}

func (l *link) runBootKeeper(ctx context.Context) {
	m, k := l.e.linuxMachine(), &l.bootKeeper
	line, _ := os.ReadFile("/proc/cmdline")
	args, _ := agent.ParseArgs(string(line))
	for saved := args.Local; ; {
		err := m.EndTrial()
		if !saved && err == nil {
			err = m.SaveGoodBoot(ctx, string(line))
			saved = err == nil
		}
		status, syncErr := m.SyncBootDisks(!args.Local)
		var retry <-chan time.Time
		if err != nil && errors.Is(syncErr, os.ErrNotExist) { // a consequence
			syncErr = nil
		}
		if err = errors.Join(err, syncErr); err != nil {
			status.Problem, retry = setup.CutReason(strings.ReplaceAll(err.Error(), "\n", "; ")), time.After(bootDiskRetry)
		}
		if old := k.status.Swap(&status); old == nil || *old != status {
			if l.Log("boots from: " + api.NodeDetail{LocalBoot: &status}.BootSources()); err != nil {
				l.Log(status.Problem)
			}
			l.disks.changed.Store(true) // to send the profile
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

func (l *link) stopBootKeeper() {
	if k := &l.bootKeeper; k.stop != nil {
		k.stop()
		k.stop = nil
	}
}

// leaveBootDisks makes a machine that has left the fleet depend on the booter again.
func (l *link) leaveBootDisks() {
	if l.stopBootKeeper(); l.image != "" {
		l.e.disableLocalBoot()
	}
}
