package agent

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// keepUndeclaredSettings makes an adopted container keep the settings that no declaration has named, such
// as its mounts. It returns a copy of r that lists them, and a copy of the desired state, want, that does
// not require them. For any other resource it returns r and want unchanged.
//
// A setting that the agent has applied stays managed, so dropping a port from a declaration closes it.
func keepUndeclaredSettings(r *resource.Resource, o resource.Owned, want resource.State) (*resource.Resource, resource.State) {
	if r.Container == nil || o.Origin != resource.OriginAdopted {
		return r, want
	}
	filled := *r
	filled.Container = new(*r.Container)
	filled.Container.Unmanaged = slices.DeleteFunc(r.Container.OmittedFields(), func(field string) bool {
		_, wasApplied := o.Applied[field]
		return wasApplied && !o.Conflict // the entry of a conflict has the state that was found
	})
	return &filled, withoutFields(want, filled.Container.Unmanaged...)
}

// lostSettings returns the settings that the adopted container r would lack if the agent created it again,
// because it no longer exists and they were never declared. r comes from keepUndeclaredSettings.
func lostSettings(r *resource.Resource, o resource.Owned, current resource.State) (lost []string) {
	if r.Container == nil || current != nil {
		return nil
	}
	for _, field := range r.Container.Unmanaged {
		if o.Found[field] != "" {
			lost = append(lost, field)
		}
	}
	return lost
}

var dockerService = resource.NewRef(resource.KindService, "docker.service")

// findUninterruptible returns the containers of the placements for which no requested restart is due. The
// control plane requests one only within the disruption budget.
func (a *applier) findUninterruptible() map[resource.Ref]bool {
	all := map[resource.Ref]bool{}
	for _, w := range cmp.Or(a.Saved, a.Declaration).Workloads {
		for _, ref := range w.Resources {
			if ref.Kind() == resource.KindContainer {
				o, _ := a.ledger.Get(ref)
				all[ref] = a.lastRestartOf(ref).Restart <= o.Restarted
			}
		}
	}
	return all
}

// applyCutOffContainer is applyOwned for a container that needs Docker to restart. It restarts Docker if the
// agent manages all the containers that this stops, and may interrupt them. Otherwise its line asks the
// control plane for that, or names the containers that are in the way.
func (a *applier) applyCutOffContainer(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	if a.hasRestartedDocker || a.DryRun || a.isPaused() {
		return a.applyOwned(r, o, current, want)
	}
	var foreign []string
	needsConsent := false
	for _, name := range strings.Fields(current[resource.FieldStoppedByRepair]) {
		ref := resource.NewRef(resource.KindContainer, name)
		entry, known := a.ledger.Get(ref)
		if !known || !isManaged(entry) || a.declared[ref] == nil {
			foreign = append(foreign, name)
		}
		needsConsent = needsConsent || a.mustKeepRunning[ref]
	}
	if len(foreign) > 0 || needsConsent {
		line, err := a.applyOwned(r, o, current, want)
		if len(foreign) > 0 {
			line.AddReason("restart Docker yourself, because that also stops " + api.ListSome(foreign) + ", which muster does not manage")
		} else if line.Crashed {
			line.AwaitsRuntimeRestart = true
			line.AddReason("the agent does that when the disruption budget allows it")
		}
		return line, err
	}

	a.hasRestartedDocker = true
	if err := a.machine.Restart(dockerService); err != nil {
		return failedLine("cannot restart Docker, whose firewall rules were deleted: %v", err), nil
	}
	current, err := a.machine.Read(o.Ref)
	if err != nil {
		return unknownLine("cannot read its state after restarting Docker: %v", err), nil
	}
	line, err := a.applyOwned(r, o, current, want)
	if line.Outcome == resource.OutcomeOK {
		line.Outcome, line.Action = resource.OutcomeChanged, resource.LineRestarted
	}
	line.AddReason("the agent restarted Docker, whose firewall rules were deleted")
	return line, err
}
