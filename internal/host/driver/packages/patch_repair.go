package packages

import (
	"errors"
	"fmt"
	"slices"

	"muster.internal/api"
)

var errInterrupted = errors.New("an earlier run of dpkg was interrupted")

// checkDpkg returns an error that wraps errInterrupted if an earlier run of dpkg was left unfinished.
func checkDpkg(r *patchRun) error {
	// apt-get check waits for dpkg's lock, so a run that is still in progress does not look interrupted.
	out, err := r.run(r.manager, slices.Concat(aptGet, []string{"check"}))
	if errors.Is(err, errLocked) {
		return err
	}
	const remedy = "resuming the rollout completes it in the node's turn"
	unfinished, err := r.findUnfinished()
	switch {
	case err != nil:
		return err
	case len(unfinished) > 0:
		return fmt.Errorf("%w at %s; %s", errInterrupted, listStates(unfinished), remedy)
	case r.manager.broken.matches(out):
		return fmt.Errorf("%w; %s", errInterrupted, remedy)
	}
	return nil
}

// repairDpkg completes an interrupted run of dpkg. If packages stay unfinished, resuming the rollout
// would fail again, so the error names those packages and the command that an operator must run.
func (r *patchRun) repairDpkg() error {
	if err := r.begin(); err != nil {
		return err
	}
	out, failure := r.runScripts(r.manager.repair)
	// Reinstall the packages that are still unfinished, first in the same version. If that version is
	// gone from the mirror or fails again, try the newest version.
	for _, sameVersion := range []bool{true, false} {
		command, err := r.reinstallCommand(sameVersion)
		if err != nil {
			return err
		}
		if command != nil {
			out, failure = r.runScripts(command)
		}
	}
	unfinished, err := r.findUnfinished()
	if err != nil {
		return err
	}
	isDiskFull := failure != nil && diskFull.matches(out)
	if len(unfinished) == 0 || isDiskFull {
		// This returns nil if the last command has succeeded.
		return explainPatchFailure("complete an interrupted run of dpkg", failure, out)
	}
	problem := "dpkg cannot finish " + listStates(unfinished)
	if failure != nil {
		problem += ": " + explainFailure(failure, out).Error()
	}
	return fmt.Errorf("%s; on the node, %s", problem, repairAdvice(unfinished))
}

// reinstallCommand returns the command that installs the packages that dpkg has left unfinished, or nil
// if there is nothing to try. It asks for their current versions if sameVersion is set, and else for the newest.
func (r *patchRun) reinstallCommand(sameVersion bool) ([]string, error) {
	unfinished, err := r.findUnfinished()
	if err != nil {
		return nil, err
	}
	if len(unfinished) == 0 {
		return nil, nil
	}
	planned, err := r.plannedForRepair()
	if err != nil {
		return nil, err
	}
	var names []string
	for _, k := range unfinished {
		isPlanned := slices.ContainsFunc(planned, func(u api.PackageUpdate) bool { return u.Name == k.name })
		switch {
		case k.isBeingRemoved() || isPlanned:
			continue
		case sameVersion && k.needsReinstall():
			names = append(names, r.manager.argument(k.qualifiedName(), k.version))
		case !sameVersion && r.kept[k.name] == "": // r.kept lists the packages that must not be upgraded
			names = append(names, k.qualifiedName())
		}
	}
	options := []string{"--no-remove"}
	if sameVersion && len(names) > 0 {
		options = append(options, "--reinstall")
	}
	if len(planned) > 0 {
		// The planned updates and the unfinished packages may depend on each other, so install them together.
		return append(r.command(planned, options...), names...), nil
	}
	if len(names) == 0 {
		return nil, nil
	}
	if !r.refreshed {
		r.refreshIndex(r.manager) // if this fails, the old package lists may still work
	}
	return slices.Concat(r.manager.install, r.manager.skipRecommended, []string{"--only-upgrade", "--mark-auto"}, options, names), nil
}

// plannedForRepair returns the updates that a patch rollout has planned for this node and that are not
// installed yet. It returns nil if the node has no unfinished plan.
func (r *patchRun) plannedForRepair() ([]api.PackageUpdate, error) {
	if r.plan.Rollout == "" || r.plan.Finished {
		return nil, nil
	}
	if err := r.adjustPlan(); err != nil {
		return nil, err
	}
	pending, _, err := r.pendingUpdates()
	return pending, err
}

// repairAdvice returns what a person can do about the packages that repairDpkg has left unfinished.
func repairAdvice(unfinished []dpkgRecord) string {
	// A patch removes nothing but the old kernels that it was given, so a person must complete an interrupted removal.
	if i := slices.IndexFunc(unfinished, dpkgRecord.isBeingRemoved); i >= 0 {
		return "complete its removal with dpkg --remove --force-remove-reinstreq " + unfinished[i].name
	}
	if i := slices.IndexFunc(unfinished, dpkgRecord.needsReinstall); i >= 0 {
		name := unfinished[i].name
		return "run apt-get install --reinstall " + name + ", or remove it with dpkg --remove --force-remove-reinstreq " + name
	}
	return "correct that and run apt-get --fix-broken install"
}
