package machinecmd

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/explain"
)

// awaitDiskReports waits until the machines to approve have booted and reported their disks. After
// explain.RestartTimeout it gives up without an error, because the review of the plans that follows
// then says what is wrong.
func (o *approver) awaitDiskReports(ctx context.Context, f api.Fleet, refs []string) error {
	var conditions []cmdutil.Condition
	for _, ref := range refs {
		conditions = append(conditions, func(ctx context.Context) (string, error) { return namedMachineIsReady(ctx, f, ref) })
	}
	if o.selector != "" {
		conditions = append(conditions, func(ctx context.Context) (string, error) { return o.matchesAreReady(ctx, f) })
	}
	ready := cmdutil.WaitForAll(conditions)
	began := o.Now()
	isFirstPoll := true
	err := o.WaitUntil(ctx, func(ctx context.Context) (string, error) {
		if o.Now().Sub(began) > explain.RestartTimeout {
			return "", nil
		}
		pending, err := ready(ctx)
		if err != nil && isFirstPoll {
			// Stop waiting. The caller's next request, for the setup plans, then gets the same error and
			// reports it. Returning the error here would make WaitUntil keep retrying a control plane
			// that has never been reachable.
			return "", nil
		}
		isFirstPoll = false
		return pending, err
	})
	if err != nil {
		return cmdutil.WithHint(err, "nothing was approved; muster boot explain MACHINE shows how far a machine has come")
	}
	return nil
}

// namedMachineIsReady returns what the machine that ref names still has to do before its setup can be
// planned. It returns "" if the machine has reported its disks, or if waiting would not help.
func namedMachineIsReady(ctx context.Context, f api.Fleet, ref string) (pending string, err error) {
	v, err := find.Registrations.Machine(ctx, f, ref)
	if err != nil {
		return "", err
	}
	if v.Registration == api.AwaitingSetup {
		r, err := f.Registration(ctx, v.ServerUUID)
		if err != nil {
			return "", err
		}
		if !awaitsDiskReport(r) {
			return "", nil
		}
	} else if !find.HasOnlyAskedToBoot(v) && !isOnlyImported(v) {
		return "", nil
	}
	if stage := bootStage(ctx, f, v.MAC, time.Time{}); stage != "" {
		cmdutil.NoteStage(ctx, ref+" to report its disks: "+stage)
	}
	return ref + " to boot and report its disks", nil
}

// matchesAreReady describes the machines that match --selector, are booting now and have not yet
// reported their disks. It returns "" if there are none. It ignores machines that have not been seen
// recently, so that a machine that is switched off does not delay the approval of the others.
func (o *approver) matchesAreReady(ctx context.Context, f api.Fleet) (pending string, err error) {
	matches, err := find.MachineViews(ctx, f, api.MachineViewFilter{Selector: o.selector, Current: true})
	if err != nil {
		return "", err
	}
	isSurveying := map[string]bool{} // by server UUID: connected, but has not reported its disks yet
	for r, err := range api.Each(ctx, f.Registrations, api.RegistrationFilter{State: api.AwaitingSetup}) {
		if err != nil {
			return "", err
		}
		isSurveying[r.ServerUUID] = awaitsDiskReport(r) && r.DisconnectReason == ""
	}
	var names []string
	for _, v := range matches {
		isEnrolling := find.HasOnlyAskedToBoot(v) && v.Boots[0].State == api.Enrolling
		isRecent := o.Now().Sub(v.LastSeen) < explain.RestartTimeout
		if isRecent && (isEnrolling || isSurveying[v.ServerUUID]) {
			names = append(names, v.Name)
		}
	}
	if len(names) == 0 {
		return "", nil
	}
	return fmt.Sprintf("the disks of %s, still booting: %s", api.Count(len(names), "machine"), api.ListSome(names)), nil
}

// isOnlyImported reports whether the machine is listed in an imported inventory, but has not registered.
func isOnlyImported(v api.MachineView) bool { return v.ExpectedID != "" && v.ServerUUID == "" }

func awaitsDiskReport(r api.Registration) bool { return r.SurveyedAt == nil && r.SurveyError == "" }

// bootStage describes how far a NIC's network boot has come, judging by the requests that the booters have
// seen since the given time. The result is only for display, so it is "" if the booters have seen no
// request or cannot be asked.
func bootStage(ctx context.Context, f api.Fleet, mac string, since time.Time) string {
	if mac == "" {
		return ""
	}
	x, err := f.ExplainBoot(ctx, mac)
	if err != nil {
		return ""
	}
	return explain.BootStage(x, since)
}
