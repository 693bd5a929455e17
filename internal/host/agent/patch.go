package agent

import (
	"fmt"
	"slices"

	"muster.internal/api/resource"
)

// TriggerPatch means that a patch has just run package scripts.
const TriggerPatch = "patch"

// A PatchBaseline is what was true before a patch first ran package scripts. The apply that follows
// the installation is compared with it.
type PatchBaseline struct {
	// Versions holds the installed versions of the declared packages.
	Versions map[resource.Ref]string `json:"versions,omitempty"`
	// Faulty lists the resources that were not as declared.
	Faulty []resource.Ref `json:"faulty,omitempty"`
}

// FaultyResources returns the resources that an apply did not leave as declared.
func FaultyResources(r resource.Report) (refs []resource.Ref) {
	for _, l := range r.Lines {
		if l.Outcome != resource.OutcomeOK && l.Outcome != resource.OutcomeChanged {
			refs = append(refs, l.Ref)
		}
	}
	return refs
}

// Check returns an error if the apply r has found a fault that b lacks. Whether workloads keep
// running is judged at the end of the turn.
func (b PatchBaseline) Check(r resource.Report) error {
	for _, l := range r.Lines {
		failed := l.Outcome == resource.OutcomeUnknown || l.Outcome == resource.OutcomeFailed && !l.Crashed
		unrepaired := l.Outcome == resource.OutcomeKept && !l.Ref.Kind().IsWorkload() && len(l.Differences) > 0
		if (failed || unrepaired) && !slices.Contains(b.Faulty, l.Ref) {
			return fmt.Errorf("%s: %s", l.Ref, l.Reason)
		}
	}
	return nil
}

// markUpdatedPackages marks the workloads that must react to the packages which a patch has updated.
func (a *applier) markUpdatedPackages() error {
	if a.AfterPatch == nil {
		return nil
	}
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

// maxFormerServices bounds the result of FormerServices, since instances of a template may never repeat.
const maxFormerServices = 200

// FormerServices returns the units that the agent once kept running, oldest first. It adds to known those of
// owned that d no longer declares, and leaves out those that it declares again.
func FormerServices(known []string, owned []resource.Owned, d *resource.Declaration) []string {
	names := slices.Clone(known)
	for _, o := range owned {
		keptRunning := o.Ref.Kind() == resource.KindService && o.Applied[resource.FieldRunning] == resource.Yes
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
