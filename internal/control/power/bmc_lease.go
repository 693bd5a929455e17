package power

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// powerPollTimeout and powerActionTimeout limit the total time of the calls to a BMC for one poll or
	// one power action. An action gets enough time for the three steps of a power cycle to take two
	// minutes each: login, power-off and power-on.
	powerPollTimeout   = 90 * time.Second
	powerActionTimeout = 7 * time.Minute
	// BMCLeaseTerm is how long a lease lasts unless it is renewed, and so how long a replica
	// that crashed delays a power-off.
	BMCLeaseTerm = 40 * time.Second

	// minPowerReadInterval limits how often API callers can make muster read a BMC's power state.
	minPowerReadInterval = 5 * time.Second

	powerPollInterval = time.Minute
	maxPowerBackoff   = 16 * time.Minute
	// powerStartDeadline is how late a power action may still start. Without it, an action that nobody
	// expects any more could run after an outage or a restore of the database.
	powerStartDeadline = 10 * time.Minute

	// maxPowerOnsPerLease and maxPollsPerLease limit one call of LeaseBMCs. The first keeps many machines from
	// powering on at once, if they were requested separately or their requests waited through an outage.
	maxPowerOnsPerLease = 2
	maxPollsPerLease    = 250

	archBIOS = 0 // the client architecture in DHCP option 93 that means a BIOS boot
)

var (
	dueBMCsQuery = db.Define("bmcs/due", store.SelectBMCs+`
WHERE pending = $1 AND due_at <= $2 AND leased_until <= $2 ORDER BY due_at LIMIT $3`)
	anyDueBMCQuery = db.Define("bmcs/any-due", `
SELECT 1 FROM bmcs WHERE pending IN (TRUE, FALSE) AND due_at <= $1 AND leased_until <= $1 LIMIT 1`)
	bmcByIDQuery = db.Define("bmcs/get", store.SelectBMCs+` WHERE bmc_id = $1`)
)

// A BMCLease gives one replica the sole use of a BMC until LeasedUntil.
type BMCLease struct {
	*store.BMC
	// Run is the operation to carry out, or nil for a poll.
	Run *api.PowerOperation
	// LegacyBoot is set for a change of the boot device if the machine boots by BIOS.
	LegacyBoot bool
}

// A PowerObservation is the result of a read of the power state that began at At.
type PowerObservation struct {
	State api.PowerState
	At    time.Time
}

// LeaseBMCs leases the BMCs that are due for an operation or a poll. The caller must pass
// each lease to ReleaseBMC or AbandonBMC; if the replica crashes, the lease expires.
func (s *Service) LeaseBMCs(ctx context.Context, now time.Time, fill store.LinkFiller) (leases []BMCLease, err error) {
	due := false
	if err := s.Read(ctx, "looking for due BMCs", func(r *db.ReadTx) (err error) {
		due, err = r.Get(anyDueBMCQuery, []any{now}, new(int))
		return err
	}); err != nil {
		return nil, err
	}
	if !due {
		return nil, nil
	}
	err = s.Write(ctx, "leasing BMCs", now, api.SystemCaller, func(t *store.Tx) error {
		leases = nil
		operations, err := store.FindBMCs(t, dueBMCsQuery, true, t.Now, 10*api.MaxPowerMachines)
		if err != nil {
			return err
		}
		polls, err := store.FindBMCs(t, dueBMCsQuery, false, t.Now, maxPollsPerLease)
		if err != nil {
			return err
		}
		poweredOn := 0
		for _, b := range append(operations, polls...) {
			if b.Operation.IsPending() && b.Operation.Action.PowersOn() {
				poweredOn++
				if poweredOn > maxPowerOnsPerLease {
					continue
				}
			}
			l, err := leaseBMC(t, b, fill)
			if err != nil {
				return err
			}
			if l.BMC != nil {
				leases = append(leases, l)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return leases, nil
}

// leaseBMC leases b for its pending operation, or else for a poll. An operation that is no longer allowed is
// failed first. The result is a zero lease if the BMC must not be called.
func leaseBMC(t *store.Tx, b *store.BMC, fill store.LinkFiller) (l BMCLease, err error) {
	if b.Operation.IsPending() {
		refusal, err := findStartRefusal(t, b, fill)
		if err != nil {
			return l, err
		}
		if refusal != "" {
			if err := t.FinishPower(b, refusal); err != nil {
				return l, err
			}
		}
	}
	if !b.Controllable() {
		b.DueAt = t.Now.Add(powerPollInterval)
		return l, t.PutBMC(b)
	}
	l.BMC = b
	b.LeasedUntil = leaseExpiry(t.Now)
	b.Polling = !b.Operation.IsPending()
	if b.Operation.IsPending() {
		l.Run = b.Operation
		if l.Run.Action == api.PowerActionNextBoot && b.ServerUUID != "" {
			m, err := t.LoadMachine(b.ServerUUID)
			if err != nil {
				return l, err
			}
			if l.LegacyBoot, err = bootsByBIOS(t, m); err != nil {
				return l, err
			}
		}
	}
	return l, t.PutBMC(b)
}

// leaseExpiry returns the end of a lease that starts now. That time also identifies the lease, so it is
// truncated to the database's precision, and still compares equal after it has been stored.
func leaseExpiry(now time.Time) time.Time { return now.Add(BMCLeaseTerm).Truncate(time.Microsecond) }

// findStartRefusal returns why the pending operation of b must not start or go on, or "".
func findStartRefusal(t *store.Tx, b *store.BMC, fill store.LinkFiller) (refusal string, err error) {
	o := b.Operation
	// The deadline restarts once a cycle has switched its machine off, so that a cycle that started late
	// still switches the machine on again.
	since := cmp.Or(o.OffAt, o.StartAt)
	if t.Now.Sub(since) > powerStartDeadline {
		refusal = fmt.Sprintf("the control plane could not carry it out within %v; request it again", powerStartDeadline)
	} else if refusal, err = findStateRefusal(t, b, fill); err != nil {
		return "", err
	}
	if refusal != "" && !o.OffAt.IsZero() {
		refusal = "the machine was powered off and left off: " + refusal
	}
	return refusal, nil
}

// CheckPowerAction returns an error unless leased.Operation is still pending and allowed.
func (s *Service) CheckPowerAction(ctx context.Context, leased *store.BMC, fill store.LinkFiller) error {
	var refusal string
	err := s.Snapshot(ctx, "checking a power action", func(r *db.ReadTx) error {
		refusal = "the action was canceled"
		found, err := store.FindBMCs(r, bmcByIDQuery, leased.ID)
		if err != nil {
			return err
		}
		if len(found) > 0 && isStillPending(leased.Operation, found[0]) {
			refusal, err = findStateRefusal(r, found[0], fill)
		}
		return err
	})
	if err != nil {
		return bmc.Temporary(err)
	}
	if refusal != "" {
		return errors.New(refusal)
	}
	return nil
}

// isStillPending reports whether o, which may be nil, is the pending operation of b.
func isStillPending(o *api.PowerOperation, b *store.BMC) bool {
	return o != nil && b.Operation.IsPending() && b.Operation.ID == o.ID
}

// findStateRefusal returns why the machine's state forbids the pending operation of b, or "".
func findStateRefusal(from db.Querier, b *store.BMC, fill store.LinkFiller) (string, error) {
	err := checkPendingOperation(from, b, fill)
	if problem, ok := err.(*api.Problem); ok && (problem.Code == api.CodeConflict || problem.Code == api.CodeNotFound) {
		return problem.Detail, nil
	}
	return "", err
}

// checkPendingOperation returns a problem if the machine's state forbids the pending operation of b.
func checkPendingOperation(from db.Querier, b *store.BMC, fill store.LinkFiller) error {
	find := findPowerTarget
	if b.ServerUUID != "" {
		// findPowerTarget refuses a UUID that is also an imported machine's ID. Such an ambiguity must not
		// prevent the power-off of a failed node, so look only among registered machines.
		find = findRegisteredTarget
	}
	p, err := find(from, b.MachineID())
	if err != nil {
		return err
	}
	if err := p.checkFleetOwned("control"); err != nil {
		return err
	}
	if err := p.checkNoOtherMachine(from, b); err != nil {
		return err
	}
	o := b.Operation
	if err := p.checkAction(from, o); err != nil {
		return err
	}

	// Unless it is forced, cutting a node's power must not leave its trust quorum with too few members to
	// unlock encrypted disks.
	willCutPower := o.Action.CutsPower() && o.OffAt.IsZero()
	hasNode := p.registered != nil && p.registered.HasLiveNode()
	if o.Force || !willCutPower || !hasNode {
		return nil
	}
	impacts, err := findQuorumImpacts(from, []string{p.registered.Node.ID}, fill)
	if err != nil {
		return err
	}
	if len(impacts) > 0 {
		return quorumRefusal(impacts[0])
	}
	return nil
}

// updateLeased passes the stored record of a leased BMC to the given function, and saves that function's edits.
// It does nothing if the BMC was removed or the lease was lost. The function's last argument says whether the
// lease's operation, l.Run, is still pending.
func (s *Service) updateLeased(
	ctx context.Context, now time.Time, l BMCLease, change func(t *store.Tx, b *store.BMC, stillPending bool) error,
) error {
	return s.Write(ctx, "saving a power state", now, api.SystemCaller, func(t *store.Tx) error {
		found, err := store.FindBMCs(t, bmcByIDQuery, l.ID)
		if err != nil {
			return err
		}
		if len(found) == 0 {
			return nil
		}
		b := found[0]
		if !b.LeasedUntil.Equal(l.LeasedUntil) || b.Polling != l.Polling {
			return nil // another lease has replaced l
		}
		if err := change(t, b, isStillPending(l.Run, b)); err != nil {
			return err
		}
		return t.PutBMC(b)
	})
}

// RenewBMC extends a lease, and returns the one that replaces it. The result held is false
// if the lease was lost. The lease of a graceful shutdown is also not renewed once a power-off has replaced
// that action, so that the power-off does not wait for the operating system.
func (s *Service) RenewBMC(ctx context.Context, now time.Time, l BMCLease) (renewed BMCLease, held bool, err error) {
	copied := *l.BMC
	err = s.updateLeased(ctx, now, l, func(t *store.Tx, b *store.BMC, stillPending bool) error {
		held = stillPending || l.Run == nil || l.Run.Action != api.PowerActionShutdown
		if held {
			b.LeasedUntil = leaseExpiry(t.Now)
		}
		copied.LeasedUntil = b.LeasedUntil
		return nil
	})
	if err != nil {
		return l, false, err
	}
	l.BMC = &copied
	return l, held, nil
}

func (s *Service) ReadPower(ctx context.Context, machine string) (api.MachinePower, error) {
	const timeout, interval = 10 * time.Second, 200 * time.Millisecond
	last, err := s.MachinePower(ctx, machine)
	if err != nil {
		return last, err
	}
	if last.BMC == nil || s.History.CheckNotRecovering(ctx) != nil {
		return last, nil // there is no BMC to poll, or recovery mode has paused the polls
	}
	requested, err := s.RequestPowerPoll(ctx, s.Now(), machine)
	if err != nil {
		return last, err
	}
	if !requested {
		return last, nil
	}

	// Any replica may make the poll, so wait for its result to appear in the database.
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); {
		if err := ctxtime.Sleep(ctx, interval); err != nil {
			return last, err
		}
		m, err := s.MachinePower(ctx, machine)
		if err != nil {
			return m, err
		}
		if !m.ObservedAt.Equal(last.ObservedAt) {
			return m, nil
		}
	}
	return last, nil
}

// RequestPowerPoll makes a machine's BMC due for a poll, and reports whether a new observation will follow.
// It leaves a BMC alone that was just read, is busy, or is failing.
func (s *Service) RequestPowerPoll(ctx context.Context, now time.Time, machine string) (requested bool, err error) {
	err = s.Write(ctx, "requesting a power reading", now, api.SystemCaller, func(t *store.Tx) error {
		p, err := findPowerTarget(t, machine)
		if err != nil {
			return err
		}
		b := p.bmc
		isAvailable := b.Controllable() && b.Failures == 0 && !b.Operation.IsPending()
		requested = isAvailable && t.Now.Sub(b.ObservedAt) >= minPowerReadInterval
		if !requested || !b.DueAt.After(t.Now) {
			return nil
		}
		b.DueAt = t.Now
		return t.PutBMC(b)
	})
	return requested, err
}

// SaveCycleOff records that a power cycle has seen its machine off, so that the machine is not switched off
// twice after a crash. It reports whether the machine may now be switched on.
func (s *Service) SaveCycleOff(ctx context.Context, now time.Time, l BMCLease, seen PowerObservation) (proceed bool, err error) {
	err = s.updateLeased(ctx, now, l, func(t *store.Tx, b *store.BMC, stillPending bool) error {
		proceed = false
		b.State, b.ObservedAt = seen.State, seen.At
		if !stillPending {
			return nil
		}
		if err := recordEffect(t, b); err != nil {
			return err
		}
		b.Operation.OffAt = seen.At
		refusal, err := findStartRefusal(t, b, nil) // with the power off, the quorum is not checked
		if err != nil {
			return err
		}
		if refusal != "" {
			return t.FinishPower(b, refusal)
		}
		proceed = true
		return nil
	})
	if err != nil {
		return false, err
	}
	return proceed, nil
}

// ReleaseBMC ends a lease, saves the power state that was observed, and finishes the lease's operation.
// The argument failure is the error of the calls to the BMC, or "". Polls are not audited.
func (s *Service) ReleaseBMC(ctx context.Context, now time.Time, l BMCLease, seen PowerObservation, failure string) error {
	return s.updateLeased(ctx, now, l, func(t *store.Tx, b *store.BMC, stillPending bool) error {
		previous := PowerObservation{b.State, b.ObservedAt}
		b.State, b.ObservedAt = seen.State, seen.At
		b.LeasedUntil = t.Now
		if failure != "" && seen.State == api.PowerUnknown {
			b.Error, b.Failures = failure, b.Failures+1
		} else {
			b.Error, b.Failures = "", 0
		}

		// A request to cut the power can take effect although the call to the BMC fails.
		seenCut := stillPending && b.Operation.Action.CutsPower() && seen.State == api.PowerOff
		if stillPending && failure == "" || seenCut {
			if err := recordEffect(t, b); err != nil {
				return err
			}
		}
		if stillPending {
			if err := t.FinishPower(b, failure); err != nil {
				return err
			}
		}
		if b.Operation.IsPending() {
			return nil // a newer operation is waiting, and has set when the BMC is due
		}

		// Remember when the machine was last seen off. Its node then counts as disconnected while it boots,
		// although the agent's poll from before the power-off may still seem open.
		isSwitchedOn := previous.State == api.PowerOff && seen.State == api.PowerOn
		if isSwitchedOn && b.Operation != nil {
			b.Operation.OffAt = previous.At
		}
		return schedulePoll(t, b)
	})
}

// recordEffect applies the consequences of the pending operation of b, which the BMC has carried out.
func recordEffect(t *store.Tx, b *store.BMC) error {
	if b.ServerUUID == "" {
		return nil // the machine was imported and has not booted yet, so the operation affects no work
	}
	if err := applyPowerToErasure(t, b.ServerUUID, b.Operation); err != nil {
		return err
	}
	kind, cuts := store.PowerWork(b.Operation)
	if !cuts {
		return nil
	}
	m, err := t.LoadMachine(b.ServerUUID)
	if err != nil {
		return err
	}
	// End the activities that the power cut interrupts, such as a burn-in, in the name of whoever requested it.
	defer t.ActFor(api.Cause{By: b.Operation.RequestedBy})()
	return t.BeginWork(m, kind, "power "+string(b.Operation.Action)+" was carried out")
}

// schedulePoll sets when b is due for its next poll, with a backoff after failures. If logins are paused because
// the BMC refused one, the poll is due no later than the end of that pause.
func schedulePoll(t *store.Tx, b *store.BMC) error {
	b.DueAt = t.Now.Add(powerPollDelay(b.Failures))
	if b.Failures == 0 {
		return nil
	}
	refused, err := findRefusals(t, t.Now, accountNames(b.Username, b.Address))
	if end := refused.lastAt.Add(bmc.LockoutWindow); end.After(t.Now) && end.Before(b.DueAt) {
		b.DueAt = end
	}
	return err
}

// powerPollDelay returns the time until the next poll. It doubles with each failure after the first.
func powerPollDelay(failures int) time.Duration {
	return backoff.Delay(powerPollInterval, maxPowerBackoff, failures-1)
}

// AbandonBMC ends a lease without a result, such as when musterd stops. Its
// operation stays pending, for another replica or the next start.
func (s *Service) AbandonBMC(ctx context.Context, now time.Time, l BMCLease) error {
	return s.updateLeased(ctx, now, l, func(t *store.Tx, b *store.BMC, _ bool) error {
		b.LeasedUntil = t.Now
		if l.Run != nil {
			b.State = api.PowerUnknown
		}
		return nil
	})
}

// findQuorumImpacts returns how stopping the given nodes together would affect their trust quorums, the
// groups of nodes that jointly unlock encrypted disks.
func findQuorumImpacts(from db.Querier, nodeIDs []string, fill store.LinkFiller) (all []api.Impact, err error) {
	seen := map[string]bool{}
	for _, id := range nodeIDs {
		name, _, err := store.FindStanding(from, id)
		if err != nil {
			return nil, err
		}
		if name == "" || seen[name] {
			continue
		}
		seen[name] = true
		q, err := quorums.FindQuorum(from, name)
		if err != nil {
			return nil, err
		}
		if q == nil {
			continue
		}
		if err := quorums.LinkNodes(from, q.Nodes, fill); err != nil {
			return nil, err
		}
		all = append(all, q.Impacts(nodeIDs)...)
	}
	return all, nil
}

// bootsByBIOS reports whether a machine boots by BIOS and not by UEFI. It prefers the machine's own report to
// its boot record, because the record is no longer updated from DHCP requests once the machine is a node.
func bootsByBIOS(t *store.Tx, m *store.Machine) (bool, error) {
	var sysinfo string
	if _, err := t.Get(store.SysinfoQuery, []any{m.UUID}, &sysinfo); err != nil {
		return false, err
	}
	if facts, _ := inventory.Parse([]byte(sysinfo)); facts.Firmware != "" { // the machine may have sent no sysinfo
		return facts.Firmware == "bios", nil
	}
	return slices.ContainsFunc(m.BootRecords, func(r *store.BootRecord) bool {
		return r.MAC == m.Registration.AnnouncedMAC && r.Arch == archBIOS
	}), nil
}
