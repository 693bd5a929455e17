package host

import (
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
)

// A savedPatch is the record of the latest installation.
type savedPatch struct {
	Rollout string `json:"rollout_id"`
	agent.PatchBaseline
	// AwaitsApply is set before package scripts run, and cleared by the next apply.
	AwaitsApply bool `json:"awaits_apply,omitempty"`
}

// patch is the machine's patchjob.Func.
func (l *link) patch(i api.PatchInstruction, d *resource.Declaration) api.PatchResult {
	if l.e.machine.Profile().ServiceManager != "systemd" {
		return api.PatchResult{Error: "it does not run systemd, so package scripts could start the services of stopped and moved placements", Unsupported: true}
	}
	defer debug.FreeOSMemory() // the next instruction may be hours away
	defer l.packages.Request(false)
	carryOut := func() api.PatchResult { return packages.New().Patch(i, d, api.ParseImageRef(l.image).Name) }
	if i.Stage != api.PatchInstall || d == nil {
		return carryOut()
	}
	requestApply := func() { l.monitor.requestApplyFor(agent.TriggerPatch) } // that also ends the suspension of units
	baseline, err := l.beginInstallation(i.Rollout, d)
	if err != nil {
		requestApply()
		return api.PatchResult{Error: "it cannot prepare its services for the updates: " + err.Error()}
	}
	result := carryOut()
	if result.Error != "" {
		requestApply()
		return result
	}
	report, err := l.patches.AwaitApply(requestApply)
	if err == nil {
		err = baseline.Check(report)
	}
	if err != nil {
		const format = "its updates are installed, but its declaration could not be applied: %v; see muster machine config report"
		return api.PatchResult{Error: fmt.Sprintf(format, err)}
	}
	return result
}

// beginInstallation saves what the next apply must know, and keeps package scripts from starting the
// units of stopped and moved placements. A later attempt keeps the first one's list of faults, so
// that it does not excuse what that one broke.
func (l *link) beginInstallation(rollout string, d *resource.Declaration) (agent.PatchBaseline, error) {
	s, err := openStore(l.dir)
	if err != nil {
		return agent.PatchBaseline{}, err
	}
	defer s.close()
	saved := loadRecord[savedPatch](l.e, s, patchRecord)
	if saved.Rollout != rollout {
		saved = savedPatch{Rollout: rollout, PatchBaseline: agent.PatchBaseline{Faulty: l.patches.Faulty()}}
	}
	if !saved.AwaitsApply { // otherwise workloads have yet to react to what an earlier attempt updated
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
	former := agent.FormerServices(loadRecord[[]string](l.e, s, formerServicesRecord), s.ledger.All(), d)
	return saved.PatchBaseline, services.Suspend(agent.StoppedServices(d, s.ledger), former)
}

func declaredPackageVersions(d *resource.Declaration) (map[resource.Ref]string, error) {
	driver, versions := packages.New(), map[resource.Ref]string{}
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

// applyAfterPatch is apply for the running agent. It completes the installation that came before it, if any.
func (s *store) applyAfterPatch(e *env, w agent.Work) (resource.Report, error) {
	saved := loadRecord[savedPatch](e, s, patchRecord)
	if saved.AwaitsApply {
		w.AfterPatch = &saved.PatchBaseline
	}
	r, err := s.apply(e, w)
	if saved.AwaitsApply && err == nil {
		saved.AwaitsApply = false
		err = s.dir.Save(patchRecord, saved)
	}
	return r, errors.Join(err, endSuspension(w))
}

// endSuspension lets the units start that were suspended for package scripts. After a restart of the
// agent, the package manager that its predecessor started may still be running them.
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

// rememberFormerServices runs before an apply, which forgets the services that are no longer declared.
// A failure must not keep the apply from stopping them, so it is only logged.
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

// loadRecord returns a record that the agent can work without. It is zero if it is missing or damaged.
func loadRecord[T any](e *env, s *store, name string) (record T) {
	err := s.dir.Load(name, &record)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		e.logf("cannot read the record %s: %v", name, err)
	}
	return record
}
