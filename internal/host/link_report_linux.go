package host

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"runtime/debug"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/cloudinit"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/state"
	"muster.internal/internal/host/vm"
	"muster.internal/internal/sys/ctxtime"
)

// reporting records what the node has sent to the control plane, so that it sends only changes. Its
// durations are times since boot.
type reporting struct {
	uploads agent.Uploads

	owned         string    // digest of the ledger of managed resources when last read; empty if it may have changed
	ledgerWritten time.Time // modification time of the ledger's files when the field above was last cleared

	described   digest        // digest of the profile that was last sent
	describedAt time.Duration // when the inventory was last sent, or 0 if it is due now
	// These four values are from the last inventory. A change in any of them makes the inventory due.
	describedDisks      string // which declared disks were present
	describedHypervisor string // the result of vm.Fingerprint
	describedCloudInit  api.CloudInitState
	describedLocalBoot  *api.LocalBoot

	hypervisor *resource.Hypervisor // the last description that libvirt gave

	scanned        *api.Hardware // result of the last hardware scan
	contents       hardware.ContentCache
	hardware       digest // digest of the hardware report that was last sent
	hardwareSentAt time.Duration

	software api.Software // the newest software report; its package list is dropped once it is sent

	lastHealth []api.PlacementHealth
	services   serviceWatch

	resentFor string // the argument of the last call of resendAfterRecovery
	// sentDigests holds the digests of the node's declaration that were last sent to a control plane that
	// refuses the node's polls after being restored from a backup. A successful poll clears it.
	sentDigests map[string]string
}

// makeInventoryDue makes the next Describe collect and send the inventory.
func (r *reporting) makeInventoryDue() { r.describedAt = 0 }

// resendAfterRecovery makes the whole inventory due, because a control plane that was restored from a backup
// has an old copy. It does so once per recovery, which it recognizes by the node's checkpoint.
func (r *reporting) resendAfterRecovery(checkpoint string) {
	if r.resentFor == checkpoint {
		return
	}
	r.resentFor = checkpoint
	r.described, r.hardware = digest{}, digest{}
	r.makeInventoryDue()
}

// A digest identifies data that was sent, so that it is not sent again. Zero means
// nothing was sent.
type digest [sha256.Size]byte

func digestOf(v any) digest {
	text, err := json.Marshal(v)
	if err != nil {
		panic(err) // plain values always marshal
	}
	return sha256.Sum256(text)
}

// ledgerDigest returns the digest by which the control plane knows a copy of the ledger.
func ledgerDigest(all []resource.Owned) string {
	_, sum := api.DocumentDigest(all)
	return sum
}

// upload calls the function send, unless the control plane already has the given document.
func (l *link) upload(ctx context.Context, document any, send func() error) error {
	ask := func(q api.StoredQuery) (api.StoredDocuments, error) { return l.certClient.LinkStored(ctx, q) }
	return l.reporting.uploads.Send(document, ask, send)
}

// Mirror sends a copy of the ledger of owned resources, unless the control plane already has it.
func (l *link) Mirror() error {
	// A local muster-host command may have changed the ledger. If such a command still holds the lock,
	// a later call picks up the change, so that the main loop need not wait.
	if writtenAt := state.LedgerWritten(l.dir); !writtenAt.Equal(l.reporting.ledgerWritten) {
		if d, err := state.Open(l.dir, 0); err == nil { // only tests, without waiting, whether the lock is free
			d.Close()
			l.reporting.owned = ""
			l.reporting.ledgerWritten = writtenAt
		}
	}
	if l.reporting.owned != "" && l.reporting.uploads.Has(api.OwnedDocument, l.reporting.owned) {
		return nil
	}
	all := []resource.Owned{}
	if err := l.withStore(func(s *store) error {
		all = s.ledger.All()
		return l.checkLedger(s) // a damaged ledger must not overwrite the control plane's good copy
	}); err != nil {
		return err
	}
	l.reporting.owned = ledgerDigest(all)
	return l.upload(l.ctx, all, func() error { return l.certClient.SetLinkOwned(l.ctx, all) })
}

// describeIfDue sends the machine's inventory (its profile and hardware) periodically, and whenever a cheap
// check shows that it has changed. In between, it sends only news about the health of the hardware.
func (l *link) describeIfDue() error {
	sent := &l.reporting
	if fingerprint := vm.Fingerprint(); fingerprint != sent.describedHypervisor {
		sent.describedHypervisor = fingerprint
		sent.makeInventoryDue()
	}
	if result := cloudinit.Result(l.e.linuxMachine().Root); result != nil && result.CloudInit != sent.describedCloudInit {
		sent.describedCloudInit = result.CloudInit
		sent.described = digest{} // forces the call of l.refresh below, which sends cloud-init's result
		sent.makeInventoryDue()
	}
	if l.disks.changed.Swap(false) {
		sent.makeInventoryDue()
	}
	up := l.Moment().Up
	l.disks.pollIfDue(up)
	disks := l.monitor.lastDiskPresence()
	unchanged := l.efiUpdater.status.Load() == sent.describedLocalBoot && disks == sent.describedDisks
	isRecent := sent.describedAt != 0 && up-sent.describedAt < inventoryInterval
	if unchanged && isRecent {
		return l.sendHardware()
	}
	if sent.describedAt == 0 {
		// A periodic inventory uses the cached contents of disks, so as not to wake sleeping ones. An
		// inventory that was requested with makeInventoryDue reads the disks again.
		sent.contents = hardware.ContentCache{}
	}

	profile := l.e.machine.Profile()
	profile.Hypervisor = l.describeHypervisor()
	var err error
	if profile.Pool, err = l.e.linuxMachine().Pool(); err != nil {
		l.e.logf("cannot inspect this machine's pool: %v", err) // the profile omits the pool
	}
	l.describeScrubs(&profile)
	key, err := loadOverlayKey(l.dir, l.Node(), l.credential.APIKey)
	if err != nil {
		l.e.logf("cannot load or save this node's WireGuard key: %v", err) // the profile omits the key
	}
	profile.OverlayKey, profile.OverlayProof = key.Public, key.Proof
	localBoot := l.efiUpdater.status.Load()
	profile.LocalBoot = l.localBootStatus(profile.Pool)
	encoded, err := json.Marshal(profile)
	if err != nil {
		return err
	}

	document := api.Profile{Profile: encoded, Facts: l.e.nodeFacts(l.dir)}
	documentDigest := digestOf(document)
	if documentDigest != sent.described {
		if err := l.refresh(); err != nil {
			return err
		}
	}
	if err := l.upload(l.ctx, document, func() error { return l.certClient.LinkProfile(l.ctx, document) }); err != nil {
		return err
	}
	sent.described = documentDigest
	// The control plane is reachable from the running image, so that image is safe to copy to the disks.
	l.updateEFIPartitions(profile)
	if err := l.describeHardware(); err != nil {
		return err
	}
	sent.describedAt = up
	sent.describedDisks = disks
	sent.describedLocalBoot = localBoot
	return nil
}

// refresh sends the machine's system information and disks, unless the control plane has them. It uses the
// link's existing connection, because a second one would double the TLS handshakes when a whole site starts.
func (l *link) refresh() error {
	r, _, err := newRefreshRequest(l.e, l.credential.Attempt)
	if err != nil {
		return err
	}
	err = l.upload(l.ctx, r, func() error {
		_, err := l.certClient.Refresh(l.ctx, r)
		return err
	})
	l.e.standing.Note(err) // record whether the control plane still accepts this machine's credential
	return err
}

// Probe runs every placement's health checks now, and makes the next call of Health read the systemd units again.
func (l *link) Probe() {
	stopKeepalives := l.sendKeepalives(api.LinkBusyInterval, l.monitor.generation()) // health commands may be slow
	defer stopKeepalives()
	l.monitor.probeOnce(l.ctx)
	l.reporting.services.dueAt = 0
}

// Health sends the latest check results and the machine's units, if they have changed.
func (l *link) Health() error {
	if err := l.sendHealth(); err != nil {
		return err
	}
	return l.sendServices()
}

// sendHealth sends the health of the placements, with the state of their guests, tasks and warnings, unless
// the control plane already has it.
func (l *link) sendHealth() error {
	all, complete := l.monitor.health()
	if !complete {
		// Some placements have no health result yet, and a partial list cannot be sent, so run the checks
		// now. If nothing were sent, the control plane would combine the agent's next apply report with
		// old health results, which may date from before the apply restarted the services.
		l.Probe()
		all, complete = l.monitor.health()
	}
	l.monitor.addGuests(all)
	all = l.monitor.warnings.annotate(l.monitor.tasks.annotate(all))
	if !complete {
		return nil
	}
	err := l.upload(l.ctx, all, func() error { return l.certClient.SetLinkHealth(l.ctx, l.logs.AnnotateHealth(all)) })
	if err != nil {
		// Tasks must pause while the control plane is unreachable. They normally learn that from a failed
		// poll, but after this error the agent does not get as far as polling. So report a failed poll here.
		l.monitor.tasks.polled(api.LinkResponse{}, err)
		return err
	}
	l.reporting.lastHealth = all
	return nil
}

const (
	busyHealthInterval = 2 * time.Second
	busyHealthTimeout  = 10 * time.Second
)

// sendVerdicts reports changes in the placements' health at the given interval, until stop is called. It
// runs while the main loop is busy with an apply. Installing packages takes minutes, and a placement that
// fails during that time would otherwise stay in DNS.
func (l *link) sendVerdicts(interval time.Duration) (stop func()) {
	if l.certClient == nil || len(l.reporting.lastHealth) == 0 {
		return func() {}
	}
	remote := l.certClient
	return runInBackground(l.ctx, func(ctx context.Context) {
		for ctxtime.Sleep(ctx, interval) == nil {
			all := l.monitor.withCurrentVerdicts(l.reporting.lastHealth)
			// stop waits for this request instead of canceling it. A canceled request could still arrive,
			// and overwrite the health that is reported after the apply.
			requestCtx, cancel := context.WithTimeout(l.ctx, busyHealthTimeout)
			send := func() error { return remote.SetLinkHealth(requestCtx, l.logs.AnnotateHealth(all)) }
			if err := l.upload(requestCtx, all, send); err == nil {
				l.reporting.lastHealth = all
			}
			cancel()
		}
	})
}

// withCurrentVerdicts returns a copy of an earlier health report with the placements' current health.
// Placements with a virtual machine keep their earlier entries, because the planner must not act on a step
// of a migration that is only half applied.
func (m *monitor) withCurrentVerdicts(reported []api.PlacementHealth) []api.PlacementHealth {
	m.mu.Lock()
	current, _ := m.tracker.Health()
	m.mu.Unlock()
	all := slices.Clone(reported)
	for i, earlier := range all {
		if j := slices.IndexFunc(current, func(h api.PlacementHealth) bool { return h.ID == earlier.ID }); j >= 0 && earlier.Guest == nil {
			all[i] = current[j]
		}
		all[i].Tasks = nil
	}
	return m.warnings.annotate(m.tasks.annotate(all))
}

// describeHardware sends the hardware inventory. If the hardware is unreadable or the
// control plane does not accept the inventory, the agent stays connected.
func (l *link) describeHardware() error {
	owned := map[resource.Ref]bool{}
	if err := l.withStore(func(s *store) error {
		for _, o := range s.ledger.All() {
			if o.Ref.Kind().IsWorkload() {
				owned[o.Ref] = true
			}
		}
		return nil
	}); err != nil {
		return err
	}
	isOwnedContainer := func(name string) bool { return owned[resource.NewRef(resource.KindContainer, name)] }
	h, err := l.e.linuxMachine().Hardware(isOwnedContainer, l.reporting.contents)
	if err != nil {
		l.Log("cannot read the hardware inventory: " + err.Error())
		return nil
	}
	// The list of workloads that muster does not manage must not include the agent's virtual machines.
	h.Foreign = l.withoutOwnGuests(h.Foreign, owned)
	l.reporting.scanned = &h
	return l.sendHardware()
}

// sendHardware sends the last hardware scan together with the current health of the disks and the memory.
// It does so if any of these has changed. It also repeats unchanged health results periodically, because the
// control plane would otherwise consider them out of date. It reads no disk.
func (l *link) sendHardware() error {
	if l.disks.newVerdict.Swap(false) { // a disk has a new health result, so force a report
		l.reporting.hardware = digest{}
	}
	if l.reporting.scanned == nil {
		return nil
	}
	h := *l.reporting.scanned
	up := l.Moment().Up
	h.NICs = l.neighbors.Annotate(h.NICs)
	verdicts, verdictDigest, verdictsCanExpire := l.disks.verdicts(h.Disks)
	memory := l.e.linuxMachine().MemoryErrors()
	canExpire := verdictsCanExpire || memory.Controllers > 0
	confirmationDue := canExpire && up-l.reporting.hardwareSentAt >= api.DiskVerdictInterval
	d := digestOf([]any{h, verdictDigest, memory.Controllers, condition.OfMemory(memory).Occurrences()})
	if d == l.reporting.hardware && !confirmationDue {
		return nil
	}

	h.DiskVerdicts, h.MemoryErrors = verdicts, &memory
	err := l.certClient.LinkHardware(l.ctx, h)
	// Ignore the errors of a control plane that does not support this report, because returning them would
	// keep the agent from polling.
	notAccepted := api.IsCode(err, api.CodeNotFound) || api.IsCode(err, api.CodeNotAllowed)
	if err != nil && !notAccepted {
		return err
	}
	l.reporting.hardware, l.reporting.hardwareSentAt = d, up
	return nil
}

// sendSoftware sends the newest report on the machine's software, unless the control plane has it.
func (l *link) sendSoftware() error {
	s := &l.reporting.software
	l.packages.Poll()
	if l.packages.Take(s) {
		defer debug.FreeOSMemory() // a package list is large, and the next one is hours away
	}
	if s.ListDigest == "" {
		return nil
	}
	send := func(s api.Software) (api.SoftwareReceipt, error) { return l.certClient.LinkSoftware(l.ctx, s) }
	err := l.upload(l.ctx, s.SoftwareSummary, func() error { return agent.SendSoftware(*s, send) })
	switch {
	case err == nil:
		s.PackageList = api.PackageList{} // only the summary is needed from now on
	case errors.Is(err, agent.ErrListNeeded):
		// The control plane needs the package list, which was already dropped from memory. Have it collected
		// again.
		*s = api.Software{}
		l.packages.Request(false)
		return nil
	case api.IsCode(err, api.CodeInvalid), api.IsCode(err, api.CodeTooLarge):
		*s = api.Software{} // the same report would be refused again
	}
	return err
}

// Report sends the report of an apply. If an operator requested that apply, it also schedules a new
// inventory, a check of the disks' health and a refresh of the package lists.
func (l *link) Report(r resource.Report) error {
	if r.Trigger == resource.TriggerRequested {
		l.reporting.makeInventoryDue()
		notify(l.disks.requests)
		l.packages.Request(true)
	}
	return l.upload(l.ctx, r, func() error { return l.certClient.LinkReport(l.ctx, l.logs.AnnotateReport(r)) })
}
