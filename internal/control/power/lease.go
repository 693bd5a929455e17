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
	// powerPollTimeout and powerActionTimeout limit the calls of one lease. The second leaves each
	// step of a cycle its two minutes: the login, the power-off and the power-on.
	powerPollTimeout   = 90 * time.Second
	powerActionTimeout = 7 * time.Minute
	// BMCLeaseTerm is how long a lease lasts unless it is renewed, and so how long a replica
	// that crashed delays a power-off.
	BMCLeaseTerm = 40 * time.Second

	// minPowerReadInterval limits how often callers can have a BMC read.
	minPowerReadInterval = 5 * time.Second

	powerPollInterval = time.Minute
	maxPowerBackoff   = 16 * time.Minute
	// powerStartDeadline keeps an outage or a restored database from carrying out an action
	// that nobody expects any more.
	powerStartDeadline = 10 * time.Minute

	// maxPowerOnsPerLease keeps separate requests, and those that waited through an outage,
	// from starting together.
	maxPowerOnsPerLease = 2
	maxPollsPerLease    = 250

	archBIOS = 0 // in DHCP option 93
)

var (
	dueBMCsQuery   = db.Define("bmcs/due", store.SelectBMCs+` WHERE pending = $1 AND due_at <= $2 AND leased_until <= $2 ORDER BY due_at LIMIT $3`)
	anyDueBMCQuery = db.Define("bmcs/any-due", `SELECT 1 FROM bmcs WHERE pending IN (TRUE, FALSE) AND due_at <= $1 AND leased_until <= $1 LIMIT 1`)
	bmcByIDQuery   = db.Define("bmcs/get", store.SelectBMCs+` WHERE bmc_id = $1`)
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
// each lease to ReleaseBMC; after a crash it expires.
func (s *Service) LeaseBMCs(ctx context.Context, now time.Time, fill store.LinkFiller) (leases []BMCLease, err error) {
	due := false
	if err := s.Read(ctx, "looking for due BMCs", func(r *db.ReadTx) (err error) {
		due, err = r.Get(anyDueBMCQuery, []any{now}, new(int))
		return err
	}); err != nil || !due {
		return nil, err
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
				if poweredOn++; poweredOn > maxPowerOnsPerLease {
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

// leaseBMC returns a zero lease for a BMC that must not be called.
func leaseBMC(t *store.Tx, b *store.BMC, fill store.LinkFiller) (l BMCLease, err error) {
	if b.Operation.IsPending() {
		refusal, err := findStartRefusal(t, b, fill)
		if err == nil && refusal != "" {
			err = t.FinishPower(b, refusal)
		}
		if err != nil {
			return l, err
		}
	}
	if !b.Controllable() {
		b.DueAt = t.Now.Add(powerPollInterval)
		return l, t.PutBMC(b)
	}
	l.BMC, b.LeasedUntil, b.Polling = b, leaseExpiry(t.Now), !b.Operation.IsPending()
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

// leaseExpiry returns the end of a lease that starts now. That time also identifies the lease,
// so it has the precision of the database.
func leaseExpiry(now time.Time) time.Time { return now.Add(BMCLeaseTerm).Truncate(time.Microsecond) }

// findStartRefusal returns why the pending operation of b must not start or go on, or "".
func findStartRefusal(t *store.Tx, b *store.BMC, fill store.LinkFiller) (refusal string, err error) {
	o := b.Operation
	since := cmp.Or(o.OffAt, o.StartAt) // a cycle that started late must still power its machine on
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
		if err == nil && len(found) > 0 && found[0].Operation.IsPending() && leased.Operation != nil && found[0].Operation.ID == leased.Operation.ID {
			refusal, err = findStateRefusal(r, found[0], fill)
		}
		return err
	})
	if err == nil && refusal != "" {
		return errors.New(refusal)
	}
	return bmc.Temporary(err)
}

// findStateRefusal returns why the machine's state forbids the pending operation of b, or "".
func findStateRefusal(from db.Querier, b *store.BMC, fill store.LinkFiller) (string, error) {
	o, find := b.Operation, findPowerTarget
	if b.ServerUUID != "" { // so that an ambiguous UUID does not prevent fencing
		find = findRegisteredTarget
	}
	p, err := find(from, b.MachineID())
	if err == nil {
		err = cmp.Or(p.checkFleetOwned("control"), p.checkNoOtherMachine(from, b))
	}
	force := o.Force || !o.OffAt.IsZero()
	if err == nil {
		err = p.checkAction(from, o)
	}
	if m := p.registered; err == nil && !force && o.Action.CutsPower() && m != nil && m.HasLiveNode() {
		var impacts []api.Impact
		if impacts, err = findQuorumImpacts(from, []string{m.Node.ID}, fill); len(impacts) > 0 {
			err = quorumRefusal(impacts[0])
		}
	}
	if problem, refused := err.(*api.Problem); refused && (problem.Code == api.CodeConflict || problem.Code == api.CodeNotFound) {
		return problem.Detail, nil
	}
	return "", err
}

// updateLeased saves change's edits to a leased BMC, unless it was removed or leased again.
// current reports whether the lease's operation is still the pending one.
func (s *Service) updateLeased(ctx context.Context, now time.Time, l BMCLease, change func(t *store.Tx, b *store.BMC, current bool) error) error {
	return s.Write(ctx, "saving a power state", now, api.SystemCaller, func(t *store.Tx) error {
		found, err := store.FindBMCs(t, bmcByIDQuery, l.ID)
		if err != nil || len(found) == 0 || !found[0].LeasedUntil.Equal(l.LeasedUntil) || found[0].Polling != l.Polling {
			return err
		}
		b := found[0]
		if err := change(t, b, l.Run != nil && b.Operation.IsPending() && b.Operation.ID == l.Run.ID); err != nil {
			return err
		}
		return t.PutBMC(b)
	})
}

// RenewBMC extends a lease, and returns the one that replaces it. held is false if the lease
// was lost. The lease of a graceful shutdown is also not renewed once a power-off has replaced
// that action, so that the power-off does not wait for the operating system.
func (s *Service) RenewBMC(ctx context.Context, now time.Time, l BMCLease) (renewed BMCLease, held bool, err error) {
	copied := *l.BMC
	err = s.updateLeased(ctx, now, l, func(t *store.Tx, b *store.BMC, current bool) error {
		held = current || l.Run == nil || l.Run.Action != api.PowerActionShutdown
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
	if err != nil || last.BMC == nil || s.History.CheckNotRecovering(ctx) != nil {
		return last, err
	}
	if requested, err := s.RequestPowerPoll(ctx, s.Now(), machine); err != nil || !requested {
		return last, err
	}
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); {
		if err := ctxtime.Sleep(ctx, interval); err != nil {
			return last, err
		}
		if m, err := s.MachinePower(ctx, machine); err != nil || !m.ObservedAt.Equal(last.ObservedAt) {
			return m, err
		}
	}
	return last, nil
}

// RequestPowerPoll makes a machine's BMC due, and reports whether a new observation will follow.
// It leaves a BMC alone that was just read, is busy, or is failing.
func (s *Service) RequestPowerPoll(ctx context.Context, now time.Time, machine string) (requested bool, err error) {
	err = s.Write(ctx, "requesting a power reading", now, api.SystemCaller, func(t *store.Tx) error {
		p, err := findPowerTarget(t, machine)
		if err != nil {
			return err
		}
		b := p.bmc
		requested = b.Controllable() && b.Failures == 0 && !b.Operation.IsPending() && t.Now.Sub(b.ObservedAt) >= minPowerReadInterval
		if !requested || !b.DueAt.After(t.Now) {
			return nil
		}
		b.DueAt = t.Now
		return t.PutBMC(b)
	})
	return requested, err
}

// SaveCycleOff records that a cycle has seen its machine off, so that it is not switched off
// twice after a crash. It reports whether the machine may now be switched on.
func (s *Service) SaveCycleOff(ctx context.Context, now time.Time, l BMCLease, seen PowerObservation) (proceed bool, err error) {
	err = s.updateLeased(ctx, now, l, func(t *store.Tx, b *store.BMC, current bool) error {
		b.State, b.ObservedAt, proceed = seen.State, seen.At, false
		if !current {
			return nil
		}
		if err := recordEffect(t, b); err != nil {
			return err
		}
		b.Operation.OffAt = seen.At
		refusal, err := findStartRefusal(t, b, nil) // with the power off, the quorum is not checked
		proceed = refusal == ""
		if err != nil || proceed {
			return err
		}
		return t.FinishPower(b, refusal)
	})
	return proceed && err == nil, err
}

// ReleaseBMC ends a lease, saves its observation and finishes its operation. failure is empty
// if the calls succeeded. Polls are not audited.
func (s *Service) ReleaseBMC(ctx context.Context, now time.Time, l BMCLease, seen PowerObservation, failure string) error {
	return s.updateLeased(ctx, now, l, func(t *store.Tx, b *store.BMC, current bool) error {
		previous := PowerObservation{b.State, b.ObservedAt}
		b.State, b.ObservedAt, b.LeasedUntil = seen.State, seen.At, t.Now
		if failure != "" && seen.State == api.PowerUnknown {
			b.Error, b.Failures = failure, b.Failures+1
		} else {
			b.Error, b.Failures = "", 0
		}
		// An action can take effect although its call fails.
		seenCut := current && b.Operation.Action.CutsPower() && seen.State == api.PowerOff
		if current && failure == "" || seenCut {
			if err := recordEffect(t, b); err != nil {
				return err
			}
		}
		if current {
			if err := t.FinishPower(b, failure); err != nil {
				return err
			}
		}
		if b.Operation.IsPending() {
			return nil
		}
		isSwitchedOn := previous.State == api.PowerOff && seen.State == api.PowerOn
		// A node stays disconnected while it boots, although its last poll may still be open.
		if isSwitchedOn && b.Operation != nil {
			b.Operation.OffAt = previous.At
		}
		return schedulePoll(t, b)
	})
}

// recordEffect applies the consequences of the pending operation of b, which the BMC has carried out.
func recordEffect(t *store.Tx, b *store.BMC) error {
	if b.ServerUUID == "" {
		return nil // the machine has not appeared, so it has no work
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
	defer t.ActFor(api.Cause{By: b.Operation.RequestedBy})()
	return t.BeginWork(m, kind, "power "+string(b.Operation.Action)+" was carried out")
}

// schedulePoll sets when b is due. The backoff does not outlast the pause after a refused login.
func schedulePoll(t *store.Tx, b *store.BMC) error {
	if b.DueAt = t.Now.Add(powerPollDelay(b.Failures)); b.Failures == 0 {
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

// findQuorumImpacts returns the impact of stopping nodes at once on their quorums.
func findQuorumImpacts(from db.Querier, nodeIDs []string, fill store.LinkFiller) (all []api.Impact, err error) {
	seen := map[string]bool{"": true}
	for _, id := range nodeIDs {
		name, _, err := store.FindStanding(from, id)
		if err != nil {
			return nil, err
		} else if seen[name] {
			continue
		}
		q, err := quorums.FindQuorum(from, name)
		if q == nil {
			return nil, err
		}
		if err := quorums.LinkNodes(from, q.Nodes, fill); err != nil {
			return nil, err
		}
		seen[name], all = true, append(all, q.Impacts(nodeIDs)...)
	}
	return all, nil
}

// bootsByBIOS prefers the machine's own report, because boot requests no longer change the record of a node.
func bootsByBIOS(t *store.Tx, m *store.Machine) (bool, error) {
	var sysinfo string
	if _, err := t.Get(store.SysinfoQuery, []any{m.UUID}, &sysinfo); err != nil {
		return false, err
	}
	if facts, _ := inventory.Parse([]byte(sysinfo)); facts.Firmware != "" { // it may have sent no sysinfo
		return facts.Firmware == "bios", nil
	}
	return slices.ContainsFunc(m.BootRecords, func(r *store.BootRecord) bool { return r.MAC == m.Registration.AnnouncedMAC && r.Arch == archBIOS }), nil
}
