package host

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"runtime/debug"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver/packages"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/sys/quiet"
)

// A savedPatch is the state record of the latest installation of package updates.
type savedPatch struct {
	Rollout string `json:"rollout_id"`
	agent.PatchBaseline
	// AwaitsApply is set before package scripts run, and cleared by the next apply.
	AwaitsApply bool `json:"awaits_apply,omitempty"`
}

// patch carries out one order of a patch on a machine with the declaration d, which may be nil. It
// implements orderjob.Func. After installing updates, it has the main loop apply d, and fails if that
// apply finds a resource that the updates have broken.
func (n *linuxNode) patch(o api.Order, d *resource.Declaration) api.OrderResult {
	if n.e.machine.Profile().ServiceManager != "systemd" {
		return api.OrderResult{
			Error:       "it does not run systemd, so package scripts could start the services of stopped and moved placements",
			Unsupported: true,
		}
	}
	defer quiet.Suspend()()
	defer debug.FreeOSMemory()      // the next order may be hours away
	defer n.packages.Request(false) // report the packages as they are afterward

	var baseline agent.PatchBaseline
	needsApply := false
	begin := func() (err error) {
		if err := n.orders.Permit(); err != nil {
			return err
		}
		if d == nil {
			return nil
		}
		needsApply = true
		if baseline, err = n.beginInstallation(o.Rollout, d); err != nil {
			return fmt.Errorf("it cannot prepare its services for the updates: %w", err)
		}
		return nil
	}
	stopWatching := runInBackground(n.ctx, func(ctx context.Context) { packages.WatchScripts(ctx, n.orders.WaitFor) })
	supervisor := packages.Supervisor{Begin: begin, WaitFor: n.orders.WaitFor}
	result := n.packageDriver().StopWith(n.orders.Abandoned()).SupervisedBy(supervisor).Patch(o, d)
	stopWatching()
	if !needsApply {
		return result
	}
	if result.Error != "" {
		// An apply must follow even a failure, because it unblocks the units that beginInstallation suspends.
		n.monitor.requestApplyFor(agent.TriggerPatch)
		return result
	}
	report, err := n.orders.AwaitApply()
	if err == nil {
		err = baseline.Check(report)
	}
	if err != nil {
		const format = "its updates are installed, but its declaration could not be applied: %v; see muster machine config report"
		return api.OrderResult{Error: fmt.Sprintf(format, err)}
	}
	return result
}

// beginInstallation prepares the installation of updates for a rollout. It saves and returns the state of
// the machine for comparison by the next apply, and keeps package scripts from starting the units of stopped
// and moved placements. A second attempt in the same rollout keeps the first attempt's list of faulty
// resources, so that what the first attempt broke still counts as a failure.
func (n *linuxNode) beginInstallation(rollout string, d *resource.Declaration) (agent.PatchBaseline, error) {
	s, err := openStore(n.dir)
	if err != nil {
		return agent.PatchBaseline{}, err
	}
	defer s.close()
	saved := loadRecord[savedPatch](n.e, s, patchRecord)
	if saved.Rollout != rollout {
		saved = savedPatch{Rollout: rollout, PatchBaseline: agent.PatchBaseline{Faulty: n.orders.Faulty()}}
	}
	// Save the current package versions, so that the next apply can restart the workloads whose packages
	// have changed. If no apply has followed an earlier attempt, keep the versions from before that attempt,
	// because those restarts are still outstanding.
	if !saved.AwaitsApply {
		if saved.Versions, err = declaredPackageVersions(d); err != nil {
			return agent.PatchBaseline{}, err
		}
	}
	saved.AwaitsApply = true
	if err := s.dir.Save(patchRecord, saved); err != nil {
		return agent.PatchBaseline{}, err
	}
	services := systemd.New()
	defer services.Close()
	services.Expect(d)
	former := agent.FormerServices(loadRecord[[]string](n.e, s, formerServicesRecord), s.ledger.All(), d)
	return saved.PatchBaseline, services.Suspend(agent.StoppedServices(d, s.ledger), former)
}

// declaredPackageVersions returns the installed version of each package that d declares.
func declaredPackageVersions(d *resource.Declaration) (map[resource.Ref]string, error) {
	driver := packages.New()
	versions := map[resource.Ref]string{}
	for i := range d.Resources {
		r := &d.Resources[i]
		if r.Package == nil {
			continue
		}
		current, err := driver.Read(r.Ref().Key())
		if err != nil {
			return nil, err
		}
		versions[r.Ref()] = current[resource.FieldVersion]
	}
	return versions, nil
}

// applyAfterPatch applies w for the running agent. If package updates were installed since the last apply,
// it gives the apply the state that was saved before the updates, for comparison. Afterward it unblocks the
// systemd units that were kept from starting during the updates.
func (s *store) applyAfterPatch(e *env, w agent.Work) (resource.Report, error) {
	if w.Declaration.IsPatching || w.Trigger == agent.TriggerJob {
		return s.apply(e, w) // this is not the apply that follows the updates
	}
	saved := loadRecord[savedPatch](e, s, patchRecord)
	if saved.AwaitsApply {
		w.AfterPatch = &saved.PatchBaseline
	}
	r, err := s.apply(e, w)
	if err == nil && saved.AwaitsApply {
		saved.AwaitsApply = false
		err = s.dir.Save(patchRecord, saved)
	}
	return r, errors.Join(err, endSuspension(w))
}

// endSuspension unblocks the units that were kept from starting while package scripts ran. It does nothing
// while a package manager is running, which can be the case if the agent restarted during an installation.
func endSuspension(w agent.Work) error {
	if len(systemd.SuspendedUnits()) == 0 {
		return nil
	}
	if packages.New().IsRunning() {
		return nil
	}
	services := systemd.New()
	defer services.Close()
	services.Expect(w.Declaration)
	return services.EndSuspension()
}

// rememberFormerServices saves the names of the services that the agent once ran and d does not declare, so
// that a later patch can keep package scripts from starting them. It must run before the apply of d, which
// removes them from the ledger. A failure is only logged, so that the apply still stops them.
func (s *store) rememberFormerServices(e *env, d *resource.Declaration) {
	known := loadRecord[[]string](e, s, formerServicesRecord)
	former := agent.FormerServices(known, s.ledger.All(), d)
	if slices.Equal(former, known) {
		return
	}
	if err := s.dir.Save(formerServicesRecord, former); err != nil {
		e.logf("cannot save the list of former services: %v", err)
	}
}

// loadRecord reads a state record that the agent can work without. It returns the zero value if the record
// is missing or damaged.
func loadRecord[T any](e *env, s *store, name string) (record T) {
	err := s.dir.Load(name, &record)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		e.logf("cannot read the record %s: %v", name, err)
	}
	return record
}
