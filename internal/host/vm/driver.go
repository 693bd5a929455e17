package vm

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/digitalocean/go-libvirt"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

const (
	// fenceTimeout limits a guest's shutdown on an expunged node. It is short, because another node may be
	// waiting to start the guest, which it can do only after this copy has stopped.
	fenceTimeout = 10 * time.Second
	pollInterval = 100 * time.Millisecond
	// buttonInterval is how often a shutdown presses the power button again, because a guest ignores the
	// button while it boots.
	buttonInterval = 2 * time.Second
)

var errForeign = errors.New("libvirt has a domain of this name that muster did not create; rename one of them")

// Read returns the state of a guest, or nil if it does not exist.
func (h *Host) Read(name string) (resource.State, error) {
	r, err := h.load(name)
	if err != nil {
		return nil, err
	}
	if r.IsActive() && r.Step != resource.MigrationReleased {
		// During a migration, answer from the agent's saved record of the guest, without asking libvirt.
		// Otherwise a hung libvirtd would keep the agent from applying the instruction that cancels the
		// migration.
		s := r.VM.Definition()
		s[resource.FieldMigration] = r.Instruction.String()
		s[resource.FieldRunning] = resource.YesNo(r.Holds)
		s[resource.FieldEnabled] = resource.Yes
		return s, nil
	}
	d, err := h.inspect(name, &r, callTimeout)
	if err != nil {
		return nil, err
	}
	if d.state == resource.GuestRunning && r.VM.Name == "" {
		if r, err = h.rebuildRecord(name, d); err != nil {
			return nil, err
		}
	}
	switch {
	case d.foreign:
		return resource.State{resource.FieldType: resource.TypeForeignDomain}, nil
	case !r.Declared && !d.exists():
		return nil, nil
	}
	s := r.VM.Definition()
	s[resource.FieldMigration] = r.Instruction.String()
	s[resource.FieldRunning] = resource.YesNo(d.exists() && r.Holds)
	s[resource.FieldInstance] = r.Instance
	switch {
	case d.exists() && !r.Holds:
		s[resource.FieldEnabled] = resource.Yes // this node may not run the guest, but has yet to destroy its domain
	case d.state == resource.GuestPaused && !r.MustResume:
		s[resource.FieldFailure] = describePause(name, d)
	case !d.exists() && r.mustRun():
		s[resource.FieldStartPending] = resource.Yes
		if r.hasCrashed() {
			s[resource.FieldFailure] = "the guest has powered off, or QEMU has exited"
		}
	}
	return s, nil
}

func describePause(name string, d domain) string {
	if d.ioError {
		return fmt.Sprintf("the guest is paused because a disk is full or failing; repair it, then run virsh resume %s", name)
	}
	return fmt.Sprintf("the guest is paused; run virsh resume %s", name)
}

// rebuildRecord recreates the agent's record of a running guest after the record was lost, from the
// description that muster stored in the guest's libvirt domain.
func (h *Host) rebuildRecord(name string, d domain) (record, error) {
	l, err := parseMarker(d.marker)
	if err != nil {
		return record{}, errForeign
	}
	if l.VM.Name != name {
		return record{}, errForeign
	}
	return h.update(name, func(r *record) {
		r.VM, r.Declared = l.VM, true
		r.Boot(l.Directory)
		r.markStarted()
	})
}

// Put makes the guest match v, which the given placement declares. For a migration, it only
// records the instruction, and the rest happens in the background. When ctx ends, it gives up preparing disks.
func (h *Host) Put(ctx context.Context, v *resource.VM, placement string) error {
	r, err := h.instruct(v, placement)
	if err != nil {
		return err
	}
	h.watchAddresses(v, &r)
	if blocker := r.BootBlocker(v.Migration, placement); blocker != "" {
		if v.Migration != nil {
			return nil // the migration decides where the guest runs
		}
		return errors.New("not started: " + blocker)
	}
	g := h.guest(v.Name)
	g.changing.Lock()
	defer g.changing.Unlock()
	r, d, err := h.settleWithin(v.Name, time.Minute)
	if err != nil {
		return err
	}
	needsRestart := v.Migration == nil && len(resource.VMRestartFields(r.VM.Definition(), v.Definition())) > 0
	if d.exists() && !needsRestart {
		return nil
	}
	return h.boot(ctx, v, &r)
}

// instruct saves the declaration v and its migration instruction in the agent's record of the guest. If
// the instruction begins a migration to this node, instruct prepares to receive the guest, or records why
// it cannot.
func (h *Host) instruct(v *resource.VM, placement string) (record, error) {
	m := v.Migration
	if m != nil && h.server == nil {
		return record{}, errors.New("only the running agent can take part in a migration")
	}
	r, err := h.load(v.Name)
	if err != nil {
		return r, err
	}
	var prepareErr error
	isIncoming := r.IsNew(m) && m.Role == resource.MigrationDestination && !r.Holds
	if isIncoming && m.Action == resource.MigrationStart {
		prepareErr = h.server.prepare(v)
	}
	return h.update(v.Name, func(r *record) {
		if r.IsNew(m) {
			r.CopiedMiB, r.PauseMillis = 0, 0
		}
		hadRightToRun := r.Holds
		r.Instruct(v, placement)
		if r.Holds && !hadRightToRun { // the migration has just handed the guest over to this node
			r.markStarted()
		}
		if prepareErr != nil {
			r.Fail("the destination cannot take the guest: " + prepareErr.Error())
		}
		if isIncoming || r.VM.Name == "" {
			r.define(v)
		}
		r.Declared = true
		r.Instruction, r.DeclaredFor = m, placement
		r.VM.ShutdownTimeout, r.VM.MigrationTimeout = v.ShutdownTimeout, v.MigrationTimeout
	})
}

// Restart shuts the guest down and boots it as v.
func (h *Host) Restart(ctx context.Context, v *resource.VM) error {
	g := h.guest(v.Name)
	g.changing.Lock()
	defer g.changing.Unlock()
	r, err := h.load(v.Name)
	if err != nil {
		return err
	}
	return h.boot(ctx, v, &r)
}

// boot starts the guest as v declares it, after shutting it down if it is running. All checks and
// preparations that are possible come before the shutdown, so that their failure leaves the guest running.
func (h *Host) boot(ctx context.Context, v *resource.VM, r *record) error {
	if blocker := r.BootBlocker(r.Instruction, r.DeclaredFor); blocker != "" {
		return errors.New("not started: " + blocker)
	}
	hypervisor, err := checkHypervisor(v)
	if err != nil {
		return fmt.Errorf("this node cannot run the guest: %w", err)
	}
	seed, err := buildSeed(v)
	if err != nil {
		return err
	}
	directory, err := h.chooseDirectory(v, r)
	if err != nil {
		return err
	}
	var toGrow []resource.VMDisk
	for i, d := range v.Disks {
		grow, err := h.provideDisk(ctx, directory, d, r.mustExist(v, i))
		if err != nil {
			return fmt.Errorf("disk %s: %w", d.Name, err)
		}
		if grow {
			toGrow = append(toGrow, d)
		}
	}
	if err := h.shutDown(v.Name, v.ShutdownDuration()); err != nil {
		return err
	}
	for _, d := range toGrow {
		if err := volumeOf(directory, d).resize(d.SizeMiB << 20); err != nil {
			return fmt.Errorf("cannot grow disk %s: %w", d.Name, err)
		}
	}
	if err := writeSeed(directory, seed); err != nil {
		return err
	}
	return h.start(layout{VM: *v, Directory: directory, Accelerator: hypervisor.Accelerator, Machine: hypervisor.Machine, HasSeed: seed != nil})
}

// checkHypervisor returns this machine's hypervisor, or why it cannot run v.
func checkHypervisor(v *resource.VM) (h *resource.Hypervisor, err error) {
	err = withLibvirt(callTimeout, func(c *conn) error {
		d, err := c.lookup(v.Name)
		if err != nil {
			return err
		}
		if d.foreign {
			return errForeign
		}
		if h, err = c.hypervisor(); err != nil {
			return err
		}
		if blocker := h.Blocker(v, nil); blocker != "" {
			return errors.New(blocker)
		}
		return nil
	})
	return h, err
}

// chooseDirectory returns the directory of the disks that the guest boots with, and creates it if
// there are none yet. It never chooses a copy of the disks that this node gave up when the guest
// migrated away, or that an incoming migration has not finished.
func (h *Host) chooseDirectory(v *resource.VM, r *record) (string, error) {
	directory := r.Disks
	if filepath.Dir(directory) != v.Path() { // the record names no copy in the declared directory
		directory = linkedCopy(v)
		if directory == "" || directory == r.Given {
			// Do not create empty disks while the guest's own disks are still in a previous directory.
			if _, err := os.Stat(r.Disks); err == nil && r.Holds && r.VM.HasLocalDisks() {
				return "", fmt.Errorf("its disks are in %s; keep that directory, or stop the guest and move it to %s", r.VM.Path(), v.Path())
			}
			directory = filepath.Join(v.Path(), strings.ToLower(rand.Text()[:12]))
		}
	}
	if err := makeCopyDirectory(v, directory); err != nil {
		return "", err
	}
	// Record the directory now, so that a retry after a failure uses it again.
	_, err := h.update(v.Name, func(r *record) { r.Disks = directory })
	return directory, err
}

// linkedCopy returns the directory of disks that the symbolic link currentLink in the guest's directory
// points at, or "" if there is no such link.
func linkedCopy(v *resource.VM) string {
	target, err := os.Readlink(filepath.Join(v.Path(), currentLink))
	if err != nil {
		return ""
	}
	return filepath.Join(v.Path(), filepath.Base(target))
}

// start records that this node runs the guest, and then creates its domain in libvirt.
func (h *Host) start(l layout) error {
	r, err := h.update(l.VM.Name, func(r *record) {
		r.define(&l.VM)
		r.Boot(l.Directory)
	})
	if err != nil {
		return err
	}
	if err := linkCurrent(&r); err != nil {
		return err
	}
	l.VM = r.VM
	err = withLibvirt(callTimeout, func(c *conn) (err error) {
		defer c.deleteSecrets(&l.VM)
		if l.CephUsers, err = c.setSecrets(&l.VM); err != nil {
			return err
		}
		text, err := l.domainXML()
		if err != nil {
			return err
		}
		if _, err := c.DomainCreateXML(text, libvirt.DomainNone); err != nil {
			return fmt.Errorf("cannot start the guest: %w", describeLibvirtError(err))
		}
		return nil
	})
	if err != nil {
		return err
	}
	_, err = h.update(l.VM.Name, func(r *record) {
		r.markStarted()
		r.BootedAt = time.Now().UTC()
	})
	return err
}

// shutDown presses the power button, and kills the guest if it is paused or has not powered off
// within the timeout.
func (h *Host) shutDown(name string, timeout time.Duration) error {
	_, err := h.update(name, func(r *record) {
		r.Instance, r.BootID = "", ""
		r.Addresses = nil
	})
	if err != nil {
		timeout = 0 // the guest must stop even if the state directory is full
	}
	err = withLibvirt(timeout+callTimeout, func(c *conn) error {
		var pressed time.Time
		for began := time.Now(); ; time.Sleep(pollInterval) {
			d, err := c.lookup(name)
			switch {
			case err != nil:
				return err
			case !d.exists():
				return nil
			case time.Since(began) >= timeout, d.state == resource.GuestPaused && pressed.IsZero():
				return c.destroy(d)
			case time.Since(pressed) >= buttonInterval:
				pressed = time.Now()
				_ = c.DomainShutdownFlags(d.handle, libvirt.DomainShutdownAcpiPowerBtn) // this fails while the guest is powering off
			}
		}
	})
	if err != nil && err != errNoLibvirt {
		return fmt.Errorf("cannot stop the guest: %w", err)
	}
	g := h.guest(name)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.addresses = nil
	return nil
}

// destroy kills a domain. It succeeds if the domain is gone afterwards, even if libvirt reported an error.
func (c *conn) destroy(d domain) error {
	err := c.DomainDestroy(d.handle)
	if now, e := c.lookup(d.handle.Name); e == nil && !now.exists() {
		return nil
	}
	return err
}

// Halt shuts the guest down until the next Put. A migration of the guest that is in progress fails.
func (h *Host) Halt(name string) error {
	return h.stop(name, "the guest was stopped", 0, func(*record) {})
}

// Stop shuts the guest down because its node was expunged. Unlike Halt, it waits at most fenceTimeout, and
// gives up this node's right to run the guest.
func (h *Host) Stop(name string) error {
	const reason = "the node was expunged"
	return h.stop(name, reason, fenceTimeout, func(r *record) { r.Abandon(reason) })
}

// Remove shuts the guest down and forgets it. Its disks stay.
func (h *Host) Remove(name string) error {
	const reason = "the guest is no longer declared"
	r, err := h.load(name)
	if err != nil {
		return errors.Join(err, h.shutDown(name, 0))
	}
	if r.VM.Name == "" { // there is no record to update
		return h.shutDown(name, 0)
	}
	if err := h.stop(name, reason, 0, func(r *record) { r.Abandon(reason) }); err != nil {
		return err
	}
	r, err = h.update(name, func(r *record) { r.Declared, r.Instruction = false, nil })
	if err != nil {
		return err
	}
	// Delete the cloud-init seeds, which may hold secrets.
	for _, directory := range []string{r.Disks, r.Given} {
		if directory == "" {
			continue
		}
		if err := writeSeed(directory, nil); err != nil {
			return err
		}
	}
	return nil
}

// stop fails the guest's migration, if any, with the given reason, and shuts the guest down. It then calls
// the function stopped to update the guest's record. If the argument limit is positive, it caps the guest's
// own shutdown timeout.
func (h *Host) stop(name, reason string, limit time.Duration, stopped func(*record)) error {
	g := h.guest(name)
	r, saveErr := h.update(name, func(r *record) { r.Fail(reason) })
	g.interrupt(errors.New(reason))
	g.changing.Lock()
	defer g.changing.Unlock()
	timeout := r.VM.ShutdownDuration()
	if limit > 0 {
		timeout = min(timeout, limit)
	} else {
		// Resume a guest that a migration has paused, because shutDown kills a paused guest.
		_, _, _ = h.settleWithin(name, fenceTimeout)
	}
	// The guest must stop even if its record could not be saved.
	if err := errors.Join(saveErr, h.shutDown(name, timeout)); err != nil {
		return err
	}
	if _, err := h.update(name, stopped); err != nil {
		return err
	}
	_, _, err := h.settleWithin(name, fenceTimeout)
	return err
}

// Probe returns the state of a guest for a health check. The result's Problem is empty if the guest counts
// as running, and its Instance identifies the current run, so that a restart can be noticed. Probe also
// returns a running guest to its bridge, if that was created anew.
func (h *Host) Probe(name string) agent.RunState {
	r, err := h.load(name)
	if err != nil {
		return agent.RunState{Problem: err.Error()}
	}
	h.watchAddresses(&r.VM, &r)
	d, err := h.inspect(name, &r, probeTimeout)
	switch {
	case r.HasGivenUp() && !r.Holds && r.Placement == r.DeclaredFor:
		return agent.RunState{Problem: "the guest has migrated to node " + r.Migration.Peer, Migrating: true}
	case r.IsActive() && !r.Holds:
		return agent.RunState{Problem: "waiting for the guest to arrive", Migrating: true}
	case err != nil:
		return agent.RunState{Unknown: true, Problem: "cannot get the state of the guest: " + cleanText(err.Error())}
	case d.foreign:
		return agent.RunState{Problem: errForeign.Error()}
	case !d.exists():
		return agent.RunState{Problem: "the guest is not running"}
	case d.state == resource.GuestPaused && !r.MustResume:
		return agent.RunState{Problem: describePause(name, d), Instance: r.Instance}
	}
	if err := keepOnBridge(&r.VM); err != nil {
		return agent.RunState{Problem: cleanText(err.Error()), Instance: r.Instance}
	}
	return agent.RunState{Instance: r.Instance}
}

// Status returns the guest's last observed state, and the progress of the placement's latest
// migration. It does not wait for libvirt.
func (h *Host) Status(name, placement string) *resource.GuestStatus {
	r, _ := h.load(name) // Probe reports the error
	g := h.guest(name)
	g.mu.Lock()
	defer g.mu.Unlock()
	s := new(r.Report(r.Instruction, placement))
	s.State = g.seen.state
	s.Addresses = g.addresses
	s.Error = cleanText(s.Error)
	s.BootedAt = r.BootedAt
	if s.Attempt == "" || s.Attempt != r.Migration.Attempt {
		return s
	}
	if s.State == resource.GuestStopped && r.Step == resource.MigrationDone && r.MustResume {
		// The guest was last inspected before it arrived here. It now exists, and has yet to be resumed.
		s.State = resource.GuestPaused
	}
	s.CopiedMiB, s.TotalMiB = r.CopiedMiB, r.CopiedMiB
	s.PauseMillis = r.PauseMillis
	if g.transfer == s.Attempt && r.Step == resource.MigrationCopying {
		s.CopiedMiB, s.TotalMiB = g.copied, g.total
	}
	return s
}

// IsForeign reports whether, at the last inspection, libvirt had a domain with the given name that muster
// did not create.
func (h *Host) IsForeign(name string) bool {
	g := h.guest(name)
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.seen.foreign
}

// cleanText reduces text to one line of at most 250 printable ASCII characters, so that the control plane
// accepts it in a report.
func cleanText(text string) string {
	return fmt.Sprintf("%.250s", strings.Join(strings.FieldsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' }), " "))
}
