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

// awaitDiskReports waits until the machines to approve have booted and reported their disks. If one takes
// longer than a restart can, it gives up without an error, because the review then says what is wrong.
func (o *approver) awaitDiskReports(ctx context.Context, f api.Fleet, refs []string) error {
	var conditions []cmdutil.Condition
	for _, ref := range refs {
		conditions = append(conditions, func(ctx context.Context) (string, error) { return namedMachineIsReady(ctx, f, ref) })
	}
	if o.selector != "" {
		conditions = append(conditions, func(ctx context.Context) (string, error) { return o.matchesAreReady(ctx, f) })
	}
	ready, began, waited := cmdutil.WaitForAll(conditions), o.Now(), false
	err := o.WaitUntil(ctx, func(ctx context.Context) (string, error) {
		if o.Now().Sub(began) > explain.RestartTimeout {
			return "", nil
		}
		pending, err := ready(ctx)
		if err != nil && !waited {
			return "", nil // the review reports it; before anything has begun, an unreachable control plane is an error
		}
		waited = true
		return pending, err
	})
	if err != nil {
		return cmdutil.WithHint(err, "nothing was approved; muster boot explain MACHINE shows how far a machine has come")
	}
	return nil
}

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

// matchesAreReady waits only for the matches that are booting now. One that is switched off must not hold up the others.
func (o *approver) matchesAreReady(ctx context.Context, f api.Fleet) (pending string, err error) {
	matches, err := find.MachineViews(ctx, f, api.MachineViewFilter{Selector: o.selector, Current: true})
	if err != nil {
		return "", err
	}
	isSurveying := map[string]bool{}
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

func isOnlyImported(v api.MachineView) bool { return v.ExpectedID != "" && v.ServerUUID == "" }

func awaitsDiskReport(r api.Registration) bool { return r.SurveyedAt == nil && r.SurveyError == "" }

// bootStage returns how far the booters have seen a NIC's boot come since a time. It is only for display,
// so it returns "" if they have seen nothing or the request fails.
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
