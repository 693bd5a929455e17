package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// Restarts returns the workloads that run under both declarations, and that an agent restarts when it
// goes from one to the other. It considers only the changes of the resources for which counts is true.
func Restarts(before, after *Declaration, counts func(Ref) bool) (restarted []Ref) {
	oldGraph, newGraph := NewGraph(before), NewGraph(after)
	hasChanged := func(ref Ref) bool {
		if slices.Contains(restarted, ref) {
			return true
		}
		return counts(ref) && !maps.Equal(oldGraph.declaredState(before, ref), newGraph.declaredState(after, ref))
	}
	isRemoved := func(ref Ref) bool {
		_, declared := newGraph.index[ref]
		return !declared && hasChanged(ref)
	}
	for _, r := range newGraph.Sorted() {
		ref := r.Ref()
		k, existed := oldGraph.index[ref]
		if !existed || !r.KeepsRunning() || !before.Resources[k].KeepsRunning() {
			continue
		}
		old := &before.Resources[k]
		// The agent cannot tell whether a workload has loaded a resource that is new in its restart_on.
		hasOtherList := len(r.RestartOn()) > 0 && !slices.Equal(old.RestartOn(), r.RestartOn())
		switch {
		case counts(ref) && hasOtherList,
			r.Container != nil && hasChanged(ref),
			r.VM != nil && counts(ref) && len(VMRestartFields(oldGraph.declaredState(before, ref), newGraph.declaredState(after, ref))) > 0,
			slices.ContainsFunc(newGraph.RestartOn(ref), hasChanged),
			slices.ContainsFunc(oldGraph.RestartOn(ref), isRemoved):
			restarted = append(restarted, ref)
		}
	}
	return restarted
}

// declaredState returns the desired state of ref in d, whose graph is g, or nil if ref is not declared. The
// variables that only the agent or the delivery fills in stand for themselves, with a secret's version.
func (g *Graph) declaredState(d *Declaration, ref Ref) State {
	i, declared := g.index[ref]
	if !declared {
		return nil
	}
	r, names := &g.all[i], map[string]string{}
	if r.File != nil {
		eachVariable(r.File.Template, func(name string) {
			_, secret, _ := strings.Cut(name, "secret_")
			names[name] = fmt.Sprintf("%s %q %d", name, d.Values[name], d.SecretVersions[ref][secret])
		})
	}
	state, _ := r.DesiredState(names) // fails only for an invalid declaration, which is never delivered
	return state
}
