package cli

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// completeCommonWords declares the completion of the placeholders and flags that mean the same in
// most commands.
func (a *app) completeCommonWords(root *cobra.Command) {
	a.complete(root, completeNodes, "NODE", "--node")
	a.complete(root, completeMachines, "MACHINE", "NODE|MACHINE", "--machine")
	a.complete(root, completeNICs, "NIC")
	a.complete(root, completeDisks, "DISK")
	a.complete(root, completePlacements, "PLACEMENT")
	a.complete(root, completeModules, "MODULE", "--module")
	a.complete(root, completeImages, "IMAGE", "--image", "--enrollment-image", "--rescue-image")
	a.complete(root, completeProviders, "PROVIDER")
	a.complete(root, completeNodeLabels, "KEY=VALUE", "--label", "--selector")
	a.completeWith(root, a.completeContextNames, "CONTEXT", "--context")
	a.completeWith(root, files(documentExtensions...), "FILE")
	a.completeWith(root, files("pem"), "--ca")
	a.completeWith(root, files(), "--file", "--key-file")
	a.completeWith(root, cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs), "DIR", "--dir", "--cache")
}

// completeMachines completes the UUIDs, hostnames and serial numbers of the machines
// that the command accepts.
func completeMachines(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Registrations, api.RegistrationFilter{})
	accepted := now.allowedStates(lifecycle.Registrations)
	return machineCandidates(all, func(r api.Registration) bool { return accepted == nil || accepted[string(r.State)] }), err
}

// machineCandidates returns the UUIDs, hostnames and serial numbers of the machines that accept selects.
func machineCandidates(all []api.Registration, accept func(api.Registration) bool) (words []string) {
	for _, r := range all {
		if accept(r) {
			words = append(words, r.ServerUUID+"\t"+sanitize(strings.TrimSpace(r.Hostname+" "+r.Serial)+" "+string(r.State)))
			words = append(words, aliasCandidates(shortUUID(r.ServerUUID), r.Hostname, r.Serial)...)
		}
	}
	return words
}

// aliasCandidates returns a candidate for each name that is a single word, described by
// what.
func aliasCandidates(what string, names ...string) (words []string) {
	for _, w := range names {
		if isShellWord(w) {
			words = append(words, sanitize(w)+"\t"+what)
		}
	}
	return words
}

// completeNodes completes the nodes that the command accepts. Hostnames and serial
// numbers refer to a machine's newest node.
func completeNodes(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	accepted := now.allowedStates(lifecycle.Nodes)
	var words []string
	for _, n := range ns {
		if n.State == api.NodeDecommissioned && !now.readOnly || accepted != nil && !accepted[string(n.Policy)] {
			continue
		}
		words = append(words, n.ID+"\t"+sanitize(strings.TrimSpace(n.Hostname+" "+n.Serial)+" "+string(n.State)))
		if n.State != api.NodeDecommissioned {
			words = append(words, aliasCandidates(api.ShortID(n.ID), n.Hostname, n.Serial)...)
		}
	}
	return words, err
}

func completeDisks(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	ds, err := api.All(ctx, f.Disks, api.DiskFilter{})
	accepted := now.allowedStates(lifecycle.Disks)
	var words []string
	for _, d := range ds {
		if d.State == api.DiskDecommissioned && !now.readOnly || accepted != nil && !accepted[string(d.Policy)] {
			continue
		}
		words = append(words, d.ID+"\t"+sanitize(d.Disk.Describe()))
		words = append(words, aliasCandidates(sanitize(d.Disk.Path), d.Disk.Serial)...)
	}
	return words, err
}

func completeNICs(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	rs, err := api.All(ctx, f.BootRecords, api.BootFilter{})
	accepted := now.allowedStates(lifecycle.BootRecords)
	var words []string
	for _, r := range rs {
		if accepted == nil || accepted[string(r.State)] {
			words = append(words, r.MAC+"\t"+strings.TrimSpace(r.Address+" "+string(r.State)))
		}
	}
	return words, err
}

func completeImages(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Images, api.ImageFilter{})
	return candidates(all, func(i api.Image) (string, string) { return i.Name, i.Comment }), err
}

func completeProviders(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := f.Providers(ctx)
	return candidates(all, func(p api.Provider) (string, string) { return p.Name, p.Address }), err
}

func completeModules(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Modules, api.ModuleFilter{})
	return candidates(all, func(v api.ModuleVersion) (string, string) { return v.Name, v.Place }), err
}

func completeDesiredModules(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Modules, api.ModuleFilter{})
	all = slices.DeleteFunc(all, func(v api.ModuleVersion) bool { return !v.Desired })
	return candidates(all, func(v api.ModuleVersion) (string, string) { return v.Name, v.Place }), err
}

func completePlacements(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	ps, err := api.All(ctx, f.Placements, api.PlacementFilter{})
	var words []string
	for _, p := range ps {
		if p.Name != "" {
			words = append(words, p.Name+"\t"+sanitize(p.Module+" "+string(p.State)))
		}
		words = append(words, p.ID+"\t"+sanitize(p.Module+" "+string(p.State)))
	}
	return words, err
}

func completeNodeLabels(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	return labelCandidates(all, func(n api.Node) map[string]string { return n.Labels }), err
}

// labelCandidates returns the distinct labels of all, as sorted KEY=VALUE pairs.
func labelCandidates[T any](all []T, labels func(T) map[string]string) []string {
	seen := map[string]bool{}
	for _, object := range all {
		for key, value := range labels(object) {
			seen[key+"="+value] = true
		}
	}
	return slices.Sorted(maps.Keys(seen))
}
