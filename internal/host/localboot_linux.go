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
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/client"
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
	// bootDiskRetry is how long to wait before retrying a failed update of the EFI partitions.
	bootDiskRetry = time.Minute
	// trialContactRetry is how long a machine that has booted a new image for the first time waits
	// before it retries a failed heartbeat. It is also the timeout of each such heartbeat.
	trialContactRetry = 15 * time.Second
)

// refuseLocalBoot ends a boot from disk before any workload has started. It logs the reason, waits for
// refusedBootDelay, and reboots from the network.
func (e *env) refuseLocalBoot(ctx context.Context, reason string) error {
	e.logf("refusing to boot from disk: %s; trying the network again in %s", reason, refusedBootDelay)
	variables, err := efiboot.Open()
	if err == nil {
		err = variables.BootNextFromNetwork()
	}
	if err != nil {
		e.logf("cannot ask the firmware to boot from the network: %v", err)
	}
	if ctxtime.Sleep(ctx, refusedBootDelay) != nil {
		return nil
	}
	return linux.Reboot()
}

// localBootBlocker asks the control plane and the booter whether a node that has booted from its disks may
// enter its root file system. It returns the reason if either refuses, and otherwise "", even if neither
// answers. It runs in the initrd, because systemd in the root file system would start enabled workloads
// before the agent could ask.
func (e *env) localBootBlocker(ctx context.Context, args agent.Args, c setup.Credential) string {
	dir := filepath.Dir(filepath.Join(e.linuxMachine().Root, api.PoolName, setup.CredentialPath))
	if hasTombstone(dir) {
		// The agent clears the EFI partitions after an expunge. It missed the partition that the machine
		// has just booted from, because that disk was absent or the power failed. Clear them again.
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

// hasTombstone reports whether the state in dir records that this machine was expunged.
func hasTombstone(dir string) bool {
	d, err := state.Open(dir, lockWait)
	if err != nil {
		return false
	}
	defer d.Close()
	var saved agent.PersistedState
	return d.Load(stateRecord, &saved) == nil && saved.CutOff != ""
}

// checkCredential sends a heartbeat with the credential c, and returns its error. dir is the state directory.
func (e *env) checkCredential(ctx context.Context, dir string, c setup.Credential) error {
	if _, err := os.Stat(nextCredentialFile(dir)); err == nil {
		// A key rotation was interrupted, and may already have revoked c. Skip the check, so that the
		// boot continues and the agent can complete the rotation.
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

// booterRefusal asks the booter at url whether this machine may boot from disk. It returns the booter's
// reason for refusing, or "" if the booter allows the boot or cannot be reached.
func booterRefusal(ctx context.Context, url string) string {
	ctx, cancel := context.WithTimeout(ctx, booterTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return ""
	}
	req.Close = true
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return ""
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusConflict {
		return ""
	}
	const maxReasonSize = 300
	reason, _ := io.ReadAll(io.LimitReader(resp.Body, maxReasonSize))
	return fmt.Sprintf("the booter answers %q", strings.TrimSpace(string(reason)))
}

// beginTrial starts a trial if this is the first network boot of a new image. During a trial, any restart
// falls back to the old image on the disks, and the machine is rebooted if the new image takes too long to
// mount its root file system. beginTrial needs neither a NIC nor a disk, since the new image may lack
// their drivers. The caller must call poolOpened once the storage pool is open.
func (e *env) beginTrial(args agent.Args) (poolOpened func()) {
	m := e.linuxMachine()
	name := api.ParseImageRef(args.Image).Name
	logFailure := func(err error) {
		if err != nil {
			e.logf("cannot update the fallback from image %s: %v", name, err)
		}
	}
	if args.Local {
		// If a new image was on trial, this boot from disk is its fallback, and the trial is over.
		return func() { logFailure(m.LocalBoot.EndTrial()) }
	}
	if args.Mode != string(agent.RoleNode) || args.Root == "" {
		return func() {}
	}
	id, _ := bootID()
	isTrial, err := m.LocalBoot.BeginTrial(agent.Trial{Image: args.Image, BootID: id})
	logFailure(err)
	if !isTrial {
		return func() {}
	}
	e.logf("trying the new image %s; until its agent links, any restart falls back to the disks", name)
	// The deadlines count from the kernel's start, because this process is restarted after a failure.
	// Nothing stops the timer: the process exits once the root file system is mounted.
	deadline := time.AfterFunc(agent.TrialDeadline-uptime(), func() {
		e.logf("image %s has not mounted its root in time; restarting", name)
		logFailure(linux.Reboot())
	})
	return func() {
		deadline.Reset(agent.TrialRootDeadline - uptime())
		logFailure(m.LocalBoot.ContinueTrial())
	}
}

// contactDuringTrial sends heartbeats during the first boot of a new image until one succeeds. It then
// records that the image can reach the control plane, which must happen before a deadline or the machine
// falls back to its old image. The agent's main loop may be too late for that: it connects only after it
// has applied the node's declaration, which can take long in a fresh root file system.
func (n *linuxNode) contactDuringTrial(remote *client.Client) {
	defer remote.Close()
	localBoot := n.e.linuxMachine().LocalBoot
	contact := func() error {
		ctx, cancel := context.WithTimeout(n.ctx, trialContactRetry)
		defer cancel()
		if _, err := remote.Heartbeat(ctx, api.Heartbeat{}); err != nil {
			return err
		}
		return localBoot.RecordTrialContact()
	}
	for localBoot.AwaitsTrialContact() {
		if err := contact(); err == nil {
			return
		}
		if err := ctxtime.Sleep(n.ctx, trialContactRetry); err != nil {
			return
		}
	}
}

// disableLocalBoot clears the EFI partitions, so that a machine that has left the fleet can boot only from
// the network. It logs any failure.
func (e *env) disableLocalBoot() {
	if n, err := e.linuxMachine().LocalBoot.DisableLocalBoot(); err != nil {
		e.logf("cannot make the disks unbootable: %v", err)
	} else if n > 0 {
		e.logf("cleared %s", api.Count(n, "EFI partition"))
	}
}

// An efiUpdater copies the node's last working image to the EFI partitions in the background, so that
// the node can boot without the network.
type efiUpdater struct {
	status atomic.Pointer[api.LocalBoot]
	pool   digest // digest of the pool's description at the last update
	wake   chan struct{}
	stop   func() // nil unless the updater is running
}

// localBootStatus returns the state of the EFI partitions on the pool's disks, for the inventory. The
// result is empty before their first update, and nil if the node has no such partitions.
func (n *linuxNode) localBootStatus(hasBootDisks bool) *api.LocalBoot {
	if status := n.efiUpdater.status.Load(); status != nil {
		return status
	}
	if !hasBootDisks {
		return nil
	}
	return &api.LocalBoot{}
}

// updateEFIPartitions starts or wakes the background update of the EFI partitions if the pool, which has the
// given digest, has changed. The update copies the running image to them, so it waits until the control
// plane has accepted a request from this agent, which proves that the image works.
func (n *linuxNode) updateEFIPartitions(pool digest) {
	updater := &n.efiUpdater
	if pool == updater.pool || !n.contact.IsAccepted() {
		return
	}
	updater.pool = pool
	if updater.stop != nil {
		notify(updater.wake)
		return
	}
	updater.wake = make(chan struct{}, 1)
	updater.stop = runInBackground(n.ctx, n.runEFIUpdater)
}

// runEFIUpdater saves the image and kernel arguments that the machine booted from the network as the last
// boot known to work, and copies that saved boot to the EFI partitions. It tries again whenever it is
// woken and after a failure, until ctx ends.
func (n *linuxNode) runEFIUpdater(ctx context.Context) {
	localBoot := n.e.linuxMachine().LocalBoot
	updater := &n.efiUpdater
	cmdline, _ := os.ReadFile("/proc/cmdline")
	args, _ := agent.ParseArgs(string(cmdline))
	saved := args.Local // after a boot from disk, the running image is the saved one
	for {
		var saveErr error
		if !saved {
			saveErr = localBoot.SaveGoodBoot(ctx, string(cmdline))
			saved = saveErr == nil
		}
		status, syncErr := localBoot.SyncBootDisks(!args.Local)
		if saveErr != nil && errors.Is(syncErr, storage.ErrNoGoodBoot) {
			syncErr = nil // saveErr already says why there is nothing to copy
		}
		var retry <-chan time.Time
		err := errors.Join(saveErr, syncErr)
		if err != nil {
			status.Problem = setup.CutReason(strings.ReplaceAll(err.Error(), "\n", "; "))
			retry = time.After(bootDiskRetry)
		}
		if old := updater.status.Load(); old == nil || *old != status {
			updater.status.Store(&status)
			n.Log("boots from: " + api.NodeDetail{LocalBoot: &status}.BootSources())
			if err != nil {
				n.Log(status.Problem)
			}
			n.monitor.updates.Wake()
		}
		select {
		case <-ctx.Done():
			return
		case <-updater.wake:
		case <-retry:
		}
	}
}

func (n *linuxNode) stopEFIUpdater() {
	if updater := &n.efiUpdater; updater.stop != nil {
		updater.stop()
		updater.stop = nil
	}
}

// clearEFIPartitions stops the updater and clears the EFI partitions of a node that has left the fleet. If
// the control plane accepts the node again, they are written anew.
func (n *linuxNode) clearEFIPartitions() {
	n.stopEFIUpdater()
	if n.image != "" {
		n.e.disableLocalBoot()
	}
	n.efiUpdater.status.Store(nil)
	n.efiUpdater.pool = digest{}
	n.inventory.makeDue()
}
