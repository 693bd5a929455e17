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

// reporting records what the node has sent to the control plane, so that it sends only changes.
type reporting struct {
	uploads agent.Uploads

	owned         string // the ledgerDigest when the ledger was last read; empty if it may have changed
	ledgerWritten time.Time

	described   digest        // of the profile at the last refresh
	describedAt time.Duration // when the inventory was last sent; 0 makes it due
	// These are as they were at describedAt. A change is reported immediately.
	describedDisks      string // which declared disks were present
	describedHypervisor string // vm.Fingerprint
	describedCloudInit  api.CloudInitState
	describedLocalBoot  *api.LocalBoot
	hypervisor          *resource.Hypervisor

	scanned        *api.Hardware // the last inventory
	contents       hardware.ContentCache
	hardware       digest
	hardwareSentAt time.Duration

	software api.Software // its list is kept only until the control plane has it

	lastHealth []api.PlacementHealth
	services   serviceWatch

	resentFor   string            // the checkpoint at the last recovery of the control plane
	sentDigests map[string]string // of the declaration, while the node is held
}

// resendAfterRecovery makes the inventory due, once for each checkpoint that the
// control plane has lost. Its database has an older copy.
func (r *reporting) resendAfterRecovery(lost string) {
	if r.resentFor != lost {
		r.resentFor, r.described, r.hardware, r.describedAt = lost, digest{}, digest{}, 0
	}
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

// upload calls send unless the control plane has document.
func (l *link) upload(ctx context.Context, document any, send func() error) error {
	ask := func(q api.StoredQuery) (api.StoredDocuments, error) { return l.certClient.LinkStored(ctx, q) }
	return l.reporting.uploads.Send(document, ask, send)
}

func (l *link) Mirror() error {
	// The ledger changed, possibly through a local muster-host command.
	if at := state.LedgerWritten(l.dir); !at.Equal(l.reporting.ledgerWritten) {
		if d, err := state.Open(l.dir, 0); err == nil { // do not wait for that command to finish
			d.Close()
			l.reporting.owned, l.reporting.ledgerWritten = "", at
		}
	}
	if l.reporting.owned != "" && l.reporting.uploads.Has(api.OwnedDocument, l.reporting.owned) {
		return nil
	}
	all := []resource.Owned{}
	if err := l.withStore(func(s *store) error {
		all = s.ledger.All()
		return l.checkLedger(s)
	}); err != nil {
		return err
	}
	l.reporting.owned = ledgerDigest(all)
	return l.upload(l.ctx, all, func() error { return l.certClient.SetLinkOwned(l.ctx, all) })
}

func (l *link) describeIfDue() error {
	if now := vm.Fingerprint(); now != l.reporting.describedHypervisor {
		l.reporting.describedHypervisor, l.reporting.describedAt = now, 0
	}
	if b := cloudinit.Result(l.e.linuxMachine().Root); b != nil && b.CloudInit != l.reporting.describedCloudInit {
		l.reporting.describedCloudInit, l.reporting.described, l.reporting.describedAt = b.CloudInit, digest{}, 0
	}
	if l.disks.changed.Swap(false) {
		l.reporting.describedAt = 0
	}
	up := l.Moment().Up
	l.disks.pollIfDue(up)
	disks := l.monitor.lastDiskPresence()
	if l.efiUpdater.status.Load() == l.reporting.describedLocalBoot && disks == l.reporting.describedDisks &&
		l.reporting.describedAt != 0 && up-l.reporting.describedAt < describeInterval {
		return l.sendHardware()
	}
	if l.reporting.describedAt == 0 { // only a periodic inventory spares the disks that may be asleep
		l.reporting.contents = hardware.ContentCache{}
	}
	is := l.e.machine.Profile()
	is.Hypervisor = l.describeHypervisor()
	var err error
	if is.Pool, err = l.e.linuxMachine().Pool(); err != nil {
		l.e.logf("cannot inspect this machine's pool: %v", err) // the profile omits the pool
	}
	l.describeScrubs(&is)
	key, err := loadOverlayKey(l.dir, l.Node(), l.credential.APIKey)
	if err != nil {
		l.e.logf("cannot load or save this node's WireGuard key: %v", err) // the profile omits the key
	}
	is.OverlayKey, is.OverlayProof = key.Public, key.Proof
	localBoot := l.efiUpdater.status.Load()
	is.LocalBoot = l.localBootStatus(is.Pool)
	profile, err := json.Marshal(is)
	if err != nil {
		return err
	}
	p := api.Profile{Profile: profile, Facts: l.e.nodeFacts(l.dir)}
	d := digestOf(p)
	if d != l.reporting.described {
		if err := l.refresh(); err != nil {
			return err
		}
	}
	if err := l.upload(l.ctx, p, func() error { return l.certClient.LinkProfile(l.ctx, p) }); err != nil {
		return err
	}
	l.reporting.described = d
	l.updateEFIPartitions(is)
	if err := l.describeHardware(); err != nil {
		return err
	}
	l.reporting.describedAt, l.reporting.describedDisks, l.reporting.describedLocalBoot = up, disks, localBoot
	return nil
}

// refresh sends the inventory on the link's connection. A second connection would double the
// handshakes when a whole site starts at once.
func (l *link) refresh() error {
	r, _, err := newRefreshRequest(l.e, l.credential.Attempt)
	if err != nil {
		return err
	}
	err = l.upload(l.ctx, r, func() error {
		_, err := l.certClient.Refresh(l.ctx, r)
		return err
	})
	l.e.standing.Note(err)
	return err
}

func (l *link) Probe() {
	defer l.sendKeepalives(api.LinkBusyInterval, l.monitor.generation())() // health commands may be slow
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

func (l *link) sendHealth() error {
	all, complete := l.monitor.health()
	if !complete {
		// An incomplete list cannot be sent, so probe now. Otherwise the control plane
		// would pair the report that follows with the results that it already has, which
		// may predate both this process and an apply that restarted the services.
		l.Probe()
		all, complete = l.monitor.health()
	}
	l.monitor.addGuests(all)
	all = l.monitor.warnings.annotate(l.monitor.tasks.annotate(all))
	if !complete {
		return nil
	}
	err := l.upload(l.ctx, all, func() error { return l.certClient.SetLinkHealth(l.ctx, l.logs.AnnotateHealth(all)) })
	if err == nil {
		l.reporting.lastHealth = all
	} else {
		l.monitor.tasks.polled(api.LinkResponse{}, err) // no poll follows
	}
	return err
}

const (
	busyHealthInterval = 2 * time.Second
	busyHealthTimeout  = 10 * time.Second
)

// sendVerdicts reports changes of health until done is called, while the main loop is in an apply.
// Installing packages takes minutes, for which a failed placement would otherwise stay in DNS.
func (l *link) sendVerdicts(every time.Duration) (done func()) {
	if l.certClient == nil || len(l.reporting.lastHealth) == 0 {
		return func() {}
	}
	ctx, cancel := context.WithCancel(l.ctx)
	line, ended := l.certClient, make(chan struct{})
	go func() {
		defer close(ended)
		for ctxtime.Sleep(ctx, every) == nil {
			all := l.monitor.withCurrentVerdicts(l.reporting.lastHealth)
			// done waits for the request. A canceled one could arrive after the apply's own results.
			request, release := context.WithTimeout(l.ctx, busyHealthTimeout)
			if l.upload(request, all, func() error { return line.SetLinkHealth(request, l.logs.AnnotateHealth(all)) }) == nil {
				l.reporting.lastHealth = all
			}
			release()
		}
	}()
	return func() { cancel(); <-ended }
}

// withCurrentVerdicts returns an updated copy of a health report. It leaves guests as they were,
// because the planner must not act on a step of a migration that is half applied.
func (m *monitor) withCurrentVerdicts(reported []api.PlacementHealth) []api.PlacementHealth {
	m.mu.Lock()
	current, _ := m.tracker.Health()
	m.mu.Unlock()
	all := slices.Clone(reported)
	for i, was := range all {
		if at := slices.IndexFunc(current, func(h api.PlacementHealth) bool { return h.ID == was.ID }); at >= 0 && was.Guest == nil {
			all[i] = current[at]
		}
		all[i].Tasks = nil
	}
	return m.warnings.annotate(m.tasks.annotate(all))
}

// describeHardware sends the hardware inventory. If the hardware is unreadable or the
// control plane does not accept the inventory, the agent stays connected.
func (l *link) describeHardware() error {
	ours := map[resource.Ref]bool{}
	if err := l.withStore(func(s *store) error {
		for _, o := range s.ledger.All() {
			if o.Ref.Kind().IsWorkload() {
				ours[o.Ref] = true
			}
		}
		return nil
	}); err != nil {
		return err
	}
	isOurs := func(name string) bool { return ours[resource.NewRef(resource.KindContainer, name)] }
	h, err := l.e.linuxMachine().Hardware(isOurs, l.reporting.contents)
	if err != nil {
		l.Log("cannot read the hardware inventory: " + err.Error())
		return nil
	}
	h.Foreign = l.withoutOwnGuests(h.Foreign, ours)
	l.reporting.scanned = &h
	return l.sendHardware()
}

// sendHardware sends the last inventory with the current verdicts on its disks and the memory's
// errors, if one of these has changed or they are due to be confirmed. It reads no disk.
func (l *link) sendHardware() error {
	if l.disks.newVerdict.Swap(false) {
		l.reporting.hardware = digest{}
	}
	if l.reporting.scanned == nil {
		return nil
	}
	h, up := *l.reporting.scanned, l.Moment().Up
	h.NICs = l.neighbors.Annotate(h.NICs)
	verdicts, verdictDigest, perishable := l.disks.verdicts(h.Disks)
	memory := l.e.linuxMachine().MemoryErrors()
	perishable = perishable || memory.Controllers > 0
	d := digestOf([]any{h, verdictDigest, memory.Controllers, condition.OfMemory(memory).Occurrences()})
	if d == l.reporting.hardware && (!perishable || up-l.reporting.hardwareSentAt < api.DiskVerdictInterval) {
		return nil
	}
	h.DiskVerdicts, h.MemoryErrors = verdicts, &memory
	err := l.certClient.LinkHardware(l.ctx, h)
	if err != nil && !api.IsCode(err, api.CodeNotFound) && !api.IsCode(err, api.CodeNotAllowed) {
		return err
	}
	l.reporting.hardware, l.reporting.hardwareSentAt = d, up
	return nil
}

// sendSoftware sends the newest report on the machine's software, unless the control plane has it.
func (l *link) sendSoftware() error {
	s := &l.reporting.software
	if l.packages.Poll(); l.packages.Take(s) {
		defer debug.FreeOSMemory() // the next list is hours away
	}
	if s.ListDigest == "" {
		return nil
	}
	err := l.upload(l.ctx, s.SoftwareSummary, func() error {
		return agent.SendSoftware(*s, func(s api.Software) (api.SoftwareReceipt, error) { return l.certClient.LinkSoftware(l.ctx, s) })
	})
	switch {
	case err == nil:
		s.PackageList = api.PackageList{}
	case errors.Is(err, agent.ErrListNeeded):
		*s, err = api.Software{}, nil
		l.packages.Request(false)
	case api.IsCode(err, api.CodeInvalid), api.IsCode(err, api.CodeTooLarge): // it would be refused again
		*s = api.Software{}
	}
	return err
}

func (l *link) Report(r resource.Report) error {
	if r.Trigger == resource.TriggerRequested {
		l.reporting.describedAt = 0 // a request covers the inventory too, even if there was nothing to apply
		notify(l.disks.requests)
		l.packages.Request(true)
	}
	return l.upload(l.ctx, r, func() error { return l.certClient.LinkReport(l.ctx, l.logs.AnnotateReport(r)) })
}
