package cmdutil

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

// completeCommonWords registers the shell completions for the flags, and for the argument names in
// usage lines (such as MACHINE), that mean the same in most commands.
func (a *App) completeCommonWords(root *cobra.Command) {
	a.Complete(root, CompleteNodes, "--node")
	a.Complete(root, CompleteMachines, "MACHINE")
	a.Complete(root, CompleteNICs, "NIC")
	a.Complete(root, CompleteDisks, "DISK")
	a.Complete(root, CompletePlacements, "PLACEMENT")
	a.Complete(root, CompleteModules, "MODULE", "--module")
	a.Complete(root, completeImages, "IMAGE", "--image", "--enrollment-image", "--rescue-image")
	a.Complete(root, CompleteProviders, "PROVIDER")
	a.Complete(root, CompleteNodeLabels, "KEY=VALUE", "--label", "--selector")
	a.CompleteWith(root, a.completeContextNames, "CONTEXT", "--context")
	a.CompleteWith(root, Files(DocumentExtensions...), "FILE")
	a.CompleteWith(root, Files("pem"), "--ca")
	a.CompleteWith(root, Files(), "--file", "--key-file")
	a.CompleteWith(root, cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs), "DIR", "--dir", "--cache")
}

// CompleteMachines completes the UUIDs, hostnames and serial numbers of the machines
// that the command accepts.
func CompleteMachines(ctx context.Context, f Fleet, request CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Registrations, api.RegistrationFilter{})
	accepted := request.AllowedStates(lifecycle.Registrations)
	return MachineCandidates(all, func(r api.Registration) bool { return accepted == nil || accepted[string(r.State)] }), err
}

// MachineCandidates returns the UUIDs, hostnames and serial numbers of the machines for which the
// function accept returns true. As cobra expects, a tab and a description follow each candidate.
func MachineCandidates(all []api.Registration, accept func(api.Registration) bool) (words []string) {
	for _, r := range all {
		if accept(r) {
			words = append(words, r.ServerUUID+"\t"+display.Clean(strings.TrimSpace(r.Hostname+" "+r.Serial)+" "+string(r.State)))
			words = append(words, AliasCandidates(r.ServerUUID, r.Hostname, r.Serial)...)
		}
	}
	return words
}

// AliasCandidates returns a completion candidate for each name that is a single word. All the
// candidates have the given description.
func AliasCandidates(description string, names ...string) (words []string) {
	for _, w := range names {
		if IsShellWord(w) {
			words = append(words, display.Clean(w)+"\t"+description)
		}
	}
	return words
}

// CompleteNodes completes the IDs, hostnames and serial numbers of the nodes that the command
// accepts. A decommissioned node is offered only by its ID, because a hostname or serial number
// refers to the machine's newest node.
func CompleteNodes(ctx context.Context, f Fleet, request CompletionRequest) ([]string, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	accepted := request.AllowedStates(lifecycle.Nodes)
	var words []string
	for _, n := range ns {
		if n.State == api.NodeDecommissioned && !request.ReadOnly {
			continue
		}
		if accepted != nil && !accepted[string(n.Policy)] {
			continue
		}
		words = append(words, n.ID+"\t"+display.Clean(strings.TrimSpace(n.Hostname+" "+n.Serial)+" "+string(n.State)))
		if n.State != api.NodeDecommissioned {
			words = append(words, AliasCandidates(api.ShortID(n.ID), n.Hostname, n.Serial)...)
		}
	}
	return words, err
}

// CompleteDisks completes the IDs and serial numbers of the disks that the command accepts.
func CompleteDisks(ctx context.Context, f Fleet, request CompletionRequest) ([]string, error) {
	ds, err := api.All(ctx, f.Disks, api.DiskFilter{})
	accepted := request.AllowedStates(lifecycle.Disks)
	var words []string
	for _, d := range ds {
		if d.State == api.DiskDecommissioned && !request.ReadOnly {
			continue
		}
		if accepted != nil && !accepted[string(d.Policy)] {
			continue
		}
		words = append(words, d.ID+"\t"+display.Clean(d.Disk.Describe()))
		words = append(words, AliasCandidates(display.Clean(d.Disk.Path), d.Disk.Name())...)
	}
	return words, err
}

// CompleteNICs completes the MAC addresses of the boot records that the command accepts.
func CompleteNICs(ctx context.Context, f Fleet, request CompletionRequest) ([]string, error) {
	rs, err := api.All(ctx, f.BootRecords, api.BootFilter{})
	accepted := request.AllowedStates(lifecycle.BootRecords)
	var words []string
	for _, r := range rs {
		if accepted == nil || accepted[string(r.State)] {
			words = append(words, r.MAC+"\t"+strings.TrimSpace(r.AssignedAddress()+" "+string(r.State)))
		}
	}
	return words, err
}

func completeImages(ctx context.Context, f Fleet, _ CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Images, api.ImageFilter{})
	// Leave out the images whose name now belongs to another image.
	all = slices.DeleteFunc(all, func(i api.Image) bool { return i.Replaced })
	return Candidates(all, func(i api.Image) (string, string) { return i.Name, i.Comment }), err
}

// CompleteProviders completes the names of providers.
func CompleteProviders(ctx context.Context, f Fleet, _ CompletionRequest) ([]string, error) {
	all, err := f.Providers(ctx)
	return Candidates(all, func(p api.Provider) (string, string) { return p.Name, p.Address }), err
}

// CompleteModules completes the names of stored modules.
func CompleteModules(ctx context.Context, f Fleet, _ CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Modules, api.ModuleFilter{})
	return Candidates(all, func(v api.ModuleVersion) (string, string) { return v.Name, v.Place }), err
}

// CompleteDesiredModules completes the names of modules that have a desired version.
func CompleteDesiredModules(ctx context.Context, f Fleet, _ CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Modules, api.ModuleFilter{})
	all = slices.DeleteFunc(all, func(v api.ModuleVersion) bool { return !v.Desired })
	return Candidates(all, func(v api.ModuleVersion) (string, string) { return v.Name, v.Place }), err
}

// CompletePlacements completes the names and IDs of active placements.
func CompletePlacements(ctx context.Context, f Fleet, _ CompletionRequest) ([]string, error) {
	ps, err := api.All(ctx, f.Placements, api.PlacementFilter{})
	var words []string
	for _, p := range ps {
		if p.Name != "" {
			words = append(words, p.Name+"\t"+display.Clean(p.Module+" "+string(p.State)))
		}
		words = append(words, p.ID+"\t"+display.Clean(p.Module+" "+string(p.State)))
	}
	return words, err
}

// CompleteNodeLabels completes the KEY=VALUE pairs that nodes have.
func CompleteNodeLabels(ctx context.Context, f Fleet, _ CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	return LabelCandidates(all, func(n api.Node) map[string]string { return n.Labels }), err
}

// LabelCandidates returns the distinct labels of the given objects, as sorted KEY=VALUE pairs.
func LabelCandidates[T any](all []T, labels func(T) map[string]string) []string {
	seen := map[string]bool{}
	for _, object := range all {
		for key, value := range labels(object) {
			seen[key+"="+value] = true
		}
	}
	return slices.Sorted(maps.Keys(seen))
}
