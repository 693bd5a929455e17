package agent

import (
	"fmt"
	"slices"

	"muster.internal/api/resource"
)

// TriggerPatch is the reason for an apply that follows the installation of package updates, whose
// scripts may have changed declared resources.
const TriggerPatch = "patch"

// A PatchBaseline records the state of the machine before a patch first ran package scripts. The apply
// that follows the installation is compared with this state.
type PatchBaseline struct {
	// Versions holds the installed versions of the declared packages.
	Versions map[resource.Ref]string `json:"versions,omitempty"`
	// Faulty lists the resources that were not as declared.
	Faulty []resource.Ref `json:"faulty,omitempty"`
}

// FaultyResources returns the resources that an apply did not leave as declared.
func FaultyResources(r resource.Report) (refs []resource.Ref) {
	for _, l := range r.Lines {
		if !isAsDeclared(l.Outcome) {
			refs = append(refs, l.Ref)
		}
	}
	return refs
}

// Check returns an error if r, the report of the apply after a patch, shows a faulty resource that was
// not faulty before the patch. It ignores crashed workloads: whether those keep running is checked
// later, at the end of the node's turn in the rollout.
func (b PatchBaseline) Check(r resource.Report) error {
	for _, l := range r.Lines {
		unrepaired := l.Outcome == resource.OutcomeKept && !l.Ref.Kind().IsWorkload() && len(l.Differences) > 0
		if (isApplyFailure(l) || unrepaired) && !slices.Contains(b.Faulty, l.Ref) {
			return fmt.Errorf("%s: %s", l.Ref, l.Reason)
		}
	}
	return nil
}

// markUpdatedPackages finds the declared packages that a patch has updated, and schedules a restart or
// reload of each workload that is declared to restart or reload when one of those packages changes.
func (a *applier) markUpdatedPackages() error {
	if a.AfterPatch == nil || a.hasMarkedUpdates {
		return nil
	}
	a.hasMarkedUpdates = true // a later turn would repeat the restarts
	for i := range a.Declaration.Resources {
		ref := a.Declaration.Resources[i].Ref()
		before, known := a.AfterPatch.Versions[ref]
		if !known {
			continue
		}
		current, err := a.machine.Read(ref)
		if err != nil {
			continue // applyResource reports it
		}
		if current[resource.FieldVersion] == before {
			continue
		}
		if _, err := a.markDependents(ref); err != nil {
			return ledgerError(ref, err)
		}
	}
	return nil
}

// maxFormerServices limits the list that FormerServices returns. It could otherwise grow forever,
// because each instance of a template unit may have a new name.
const maxFormerServices = 200

// FormerServices returns the names of the services that the agent once kept running and that d does not
// declare, oldest first. previousResult is the previous result, and owned is the agent's record of the
// resources that it manages.
func FormerServices(previousResult []string, owned []resource.Owned, d *resource.Declaration) []string {
	names := slices.Clone(previousResult)
	for _, o := range owned {
		keptRunning := o.Ref.Kind() == resource.KindService && isRunning(o.Applied)
		if keptRunning && !o.Local && !slices.Contains(names, o.Ref.Key()) {
			names = append(names, o.Ref.Key())
		}
	}
	declared := map[string]bool{}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Service != nil {
			declared[r.Ref().Key()] = true
		}
	}
	names = slices.DeleteFunc(names, func(name string) bool { return declared[name] })
	return names[max(0, len(names)-maxFormerServices):]
}

// StoppedServices returns the declared units that the agent keeps from running.
func StoppedServices(d *resource.Declaration, ledger Ledger) (names []string) {
	for i := range d.Resources {
		r := &d.Resources[i]
		if r.Service == nil {
			continue
		}
		o, _ := ledger.Get(r.Ref())
		if r.Stopped || o.Stopped || o.Halted {
			names = append(names, r.Ref().Key())
		}
	}
	return names
}
