package cli

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/shipped"
)

// completers maps placeholders to their completers. Placeholders that are not listed
// take free-form values.
var completers = map[string]completer{
	"BLUEPRINT": completeBlueprints, "diff FROM": completeBlueprints, "diff TO": completeBlueprints,
	"inventory FROM": completeCollections, "inventory TO": completeCollections,
	"BOOTER":              completeBooters,
	"CLAIM":               completeClaims,
	"DISK":                completeDisks,
	"adopt DISK":          completeUnadoptedDisks,
	"erase DISK":          completeUnadoptedDisks,
	"ERASURE":             completeErasures,
	"IMAGE":               completeImages,
	"key ID":              completeKeys,
	"token ID":            completeTokens,
	"KIND":                completeFixed(api.WindowKinds),
	"KEY=VALUE":           completeLabels,
	"MACHINE":             completeMachines,
	"machine MACHINE":     completeHardware,
	"NIC":                 completeNICs,
	"NODE":                completeNodes,
	"NODE|MACHINE":        completeMachines,
	"NODE|DISK":           completeNodesAndDisks,
	"module NAME":         completeModules,
	"plan NAME":           completeModules,
	"operator NAME":       completeOperators,
	"provider NAME":       completeProviders,
	"secret NAME":         completeSecrets,
	"webhook NAME":        completeWebhooks,
	"rm-expected NAME":    completeExpected,
	"add PART":            completeParts,
	"add SERIAL":          completeParts,
	"PLACEMENT":           completePlacements,
	"PROVIDER":            completeProviders,
	"RESOURCE":            completeOwnedResources,
	"MODULE":              completeModules,
	"ROLLOUT":             completeRollouts,
	"SHIPPED":             completeShipped,
	"fleet|shared":        completeFixed(api.Ownerships),
	"take|keep":           completeFixed([]string{"take", "keep"}),
	"UUID":                completeMachines,
	"uuid|serial|mac":     completeFixed(api.SharedKinds),
	"rm VALUE":            completeSharedValues,
	"rm VENDOR":           completeFirmwareVendors,
	"rm PART":             completeFirmwareParts,
	"rm VERSION":          completePackageVersions,
	"set-desired VERSION": completeVersions,

	"--node": completeNodes, "--as": completeNodes, "moves --machine": completeMachines,
	"--module": completeModules, "show --version": completeVersions,
	"--holder": completeHolders, "--subject": completeSubjects,
	"--image": completeImages, "--enrollment-image": completeImages, "--rescue-image": completeImages,
	"--rm-network": completeNetworks, "--rm-quirk": completeQuirks, "--rm-ssh-key": completeSSHKeys, "--exclude": completeSurveyedDisks, "--disks": completeSurveyedDisks,
	"--label": completeLabels, "--selector": completeLabels,
}

func completeFixed[S ~string](all []S) completer {
	return func(context.Context, fleet, completionRequest) ([]string, error) { return toStrings(all), nil }
}

// completeMachines completes the UUIDs, hostnames and serial numbers of the machines
// that the command accepts.
func completeMachines(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	rs, err := api.All(ctx, f.Registrations, api.RegistrationFilter{})
	accepted := now.allowedStates(lifecycle.Registrations)
	var words []string
	for _, r := range rs {
		if now.command.Name() == "readmit" && r.Tombstone == nil || now.command.Name() != "readmit" && accepted != nil && !accepted[string(r.State)] {
			continue
		}
		words = append(words, r.ServerUUID+"\t"+sanitize(strings.TrimSpace(r.Hostname+" "+r.Serial)+" "+string(r.State)))
		words = append(words, aliasCandidates(shortUUID(r.ServerUUID), r.Hostname, r.Serial)...)
	}
	return words, err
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
		if n.State == api.NodeDecommissioned && !now.isReadOnly() || accepted != nil && !accepted[string(n.Policy)] {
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
		if d.State == api.DiskDecommissioned && !now.isReadOnly() || accepted != nil && !accepted[string(d.Policy)] {
			continue
		}
		words = append(words, d.ID+"\t"+sanitize(d.Disk.Describe()))
		words = append(words, aliasCandidates(sanitize(d.Disk.Path), d.Disk.Serial)...)
	}
	return words, err
}

func completeNodesAndDisks(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	nodes, err := completeNodes(ctx, f, now)
	if err != nil {
		return nil, err
	}
	disks, err := completeDisks(ctx, f, now)
	return append(nodes, disks...), err
}

// completeUnadoptedDisks completes the adoptable or erasable disks of the node given as the
// first argument.
func completeUnadoptedDisks(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	if len(now.args) == 0 { // With --selector there is no single node.
		return nil, nil
	}
	n, err := findNode(ctx, f, now.args[0])
	if err != nil {
		return nil, err
	}
	ds, err := api.All(ctx, f.UnadoptedDisks, api.UnadoptedDiskFilter{})
	var words []string
	for _, d := range ds {
		if d.NodeID == n.ID && (d.Refused == "" || now.command.Name() == "erase") {
			words = append(words, aliasCandidates(sanitize(d.Disk.Describe()), d.Name)...)
		}
	}
	return words, err
}

// completeSurveyedDisks completes the disks of the machine whose disk setup is being
// planned.
func completeSurveyedDisks(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	if len(now.args) == 0 {
		return nil, nil
	}
	r, err := findRegistration(ctx, f, now.args[0])
	if err != nil {
		return nil, err
	}
	var words []string
	disks := disklayout.Identify(r.Disks)
	for i, name := range disklayout.UniqueNames(disks) {
		words = append(words, aliasCandidates(sanitize(disks[i].Describe()), disks[i].Path, name)...)
	}
	return words, nil
}

func completeNICs(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	rs, err := api.All(ctx, f.BootRecords, api.BootFilter{})
	accepted := now.allowedStates(lifecycle.BootRecords)
	if now.command.Name() == "set" { // "set" accepts records in any state.
		accepted = nil
	}
	var words []string
	for _, r := range rs {
		if accepted == nil || accepted[string(r.State)] {
			words = append(words, r.MAC+"\t"+strings.TrimSpace(r.Address+" "+string(r.State)))
		}
	}
	return words, err
}

// completeHardware completes the machines whose identity conflict the command can
// resolve.
func completeHardware(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	ms, err := api.All(ctx, f.Machines, api.MachineFilter{})
	var words []string
	for _, m := range ms {
		if now.allowedStates(lifecycle.Machines) != nil && !slices.Contains(m.Actions, now.command.Name()) {
			continue
		}
		words = append(words, m.ID+"\t"+sanitize(strings.TrimSpace(m.Serial+" "+string(m.State)+" "+m.Case)))
		words = append(words, aliasCandidates(api.ShortID(m.ID), m.Serial, m.BootMAC)...)
	}
	return words, err
}

func completeExpected(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	xs, err := api.All(ctx, f.ExpectedMachines, api.ExpectedMachineFilter{})
	var words []string
	for _, x := range xs {
		words = append(words, sanitize(inventory.ExpectedName(x.ExpectedRow))+"\t"+sanitize(inventory.ExpectedEvidence(x.ExpectedRow)))
	}
	return words, err
}

func completeImages(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	is, err := api.All(ctx, f.Images, api.ImageFilter{})
	var words []string
	for _, i := range is {
		words = append(words, i.Name+"\t"+i.Comment)
	}
	return words, err
}

func completePackageVersions(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Packages, api.PackageFilter{})
	var words []string
	for _, p := range all {
		if !slices.Contains(words, p.Version) {
			words = append(words, p.Version)
		}
	}
	return words, err
}

func completeBooters(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	bs, err := f.Booters(ctx)
	var words []string
	for _, b := range bs {
		words = append(words, b.Booter+"\t"+b.Address)
	}
	return words, err
}

func completeKeys(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	ks, err := api.All(ctx, f.Keys, api.KeyFilter{})
	var words []string
	for _, k := range ks {
		if now.command.Name() != "rotate" || k.Scope != api.ScopeAgent { // Agent keys cannot be rotated by an operator.
			words = append(words, k.ID+"\t"+strings.TrimSpace(string(k.Scope)+" "+sanitize(k.Comment)))
		}
	}
	return words, err
}

func completeTokens(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	ts, err := api.All(ctx, f.EnrollmentTokens, api.EnrollmentTokenFilter{})
	var words []string
	for _, t := range ts {
		if t.State == api.TokenUnused {
			words = append(words, t.ID+"\t"+sanitize(t.Comment))
		}
	}
	return words, err
}

func completeOperators(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	os, err := f.Operators(ctx)
	var words []string
	for _, o := range os {
		words = append(words, o.Name+"\t"+string(o.Role))
	}
	return words, err
}

func completeProviders(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	ps, err := f.Providers(ctx)
	var words []string
	for _, p := range ps {
		words = append(words, sanitize(p.Name)+"\t"+sanitize(p.Address))
	}
	return words, err
}

func completeClaims(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	cs, err := api.All(ctx, f.Claims, api.ClaimFilter{Ended: now.isReadOnly()})
	var words []string
	for _, c := range cs {
		words = append(words, c.ID+"\t"+sanitize(c.Holder)+" on "+api.ShortID(firstNonEmpty(c.DiskID, c.NodeID)))
	}
	return words, err
}

func completeHolders(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	cs, err := api.All(ctx, f.Claims, api.ClaimFilter{Ended: true})
	seen := map[string]bool{}
	for _, c := range cs {
		seen[sanitize(c.Holder)] = true
	}
	return slices.Sorted(maps.Keys(seen)), err
}

func completeModules(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	vs, err := api.All(ctx, f.Modules, api.ModuleFilter{})
	var words []string
	for _, v := range vs {
		if leaves := now.command.Name() == "rm" || now.command.Name() == "plan"; v.Desired || !leaves {
			words = append(words, v.Name+"\t"+sanitize(v.Place))
		}
	}
	return words, err
}

// completeRollouts completes the modules and IDs of the latest rollouts.
func completeRollouts(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{})
	var words []string
	seen := map[string]bool{}
	for _, r := range all {
		if ref := rolloutRef(r); !seen[ref] {
			seen[ref] = true
			words = append(words, ref+"\t"+sanitize(explain.RolloutChange(r)+", "+string(r.State)))
		}
	}
	return words, err
}

// completeVersions completes the versions of the module given as the first argument.
func completeVersions(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	if len(now.args) == 0 {
		return nil, nil
	}
	vs, err := api.All(ctx, f.ModuleVersions, api.ModuleVersionFilter{Module: now.args[0]})
	var words []string
	for _, v := range vs {
		is := "added by " + sanitize(v.AddedBy)
		if v.Desired {
			is = "desired"
		}
		words = append(words, strconv.FormatInt(v.Version, 10)+"\t"+is)
	}
	return words, err
}

func completeShipped(context.Context, fleet, completionRequest) ([]string, error) {
	var words []string
	for _, m := range shipped.All() {
		what, _, _ := strings.Cut(m.What, ".")
		words = append(words, m.Name+"\t"+what)
	}
	return words, nil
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

func completeBlueprints(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	recent, err := f.Blueprints(ctx, api.BlueprintFilter{Paging: api.Paging{Limit: 50}})
	words := []string{"target\tthe blueprint being applied"}
	for _, b := range recent.Items {
		words = append(words, strconv.FormatInt(b.Number, 10)+"\t"+sanitize(b.Reason))
	}
	return words, err
}

// completeCollections completes the numbers of the hardware snapshots (inventory
// collections) of the node given as the first argument.
func completeCollections(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	id, err := findNodeOrMachine(ctx, f, now.args[0])
	if err != nil {
		return nil, err
	}
	cs, err := f.NodeInventories(ctx, id)
	var words []string
	for _, c := range cs {
		words = append(words, strconv.FormatInt(c.Number, 10)+"\tby "+string(c.Source))
	}
	return words, err
}

// completeOwnedResources completes the resources that the agent manages on the node
// given as the first argument.
func completeOwnedResources(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	if len(now.args) == 0 { // With --selector there is no single node.
		return nil, nil
	}
	n, err := findNode(ctx, f, now.args[0])
	if err != nil {
		return nil, err
	}
	o, err := f.NodeOwned(ctx, n.ID)
	var words []string
	for _, x := range o.Owned {
		words = append(words, sanitize(string(x.Ref))+"\t"+sanitize(x.OriginText()))
	}
	return words, err
}

// completeLabels completes the existing node or disk labels.
func completeLabels(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	seen := map[string]bool{}
	note := func(labels map[string]string) {
		for key, value := range labels {
			seen[key+"="+value] = true
		}
	}
	if now.command.Parent().Name() == "disk" && now.command.Name() != "adopt" {
		ds, err := api.All(ctx, f.Disks, api.DiskFilter{})
		for _, d := range ds {
			note(d.Labels)
		}
		return slices.Sorted(maps.Keys(seen)), err
	}
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	for _, n := range ns {
		note(n.Labels)
	}
	return slices.Sorted(maps.Keys(seen)), err
}

// completeSubjects completes the subjects of audit entries and events.
func completeSubjects(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	var all []string
	for _, x := range []struct {
		kind string
		list completer
	}{{"node/", completeNodes}, {"registration/", completeMachines}, {"boot-record/", completeNICs}, {"disk/", completeDisks}, {"placement/", completePlacements}, {"module/", completeModules}} {
		words, err := x.list(ctx, f, now)
		if err != nil {
			return nil, err
		}
		for _, w := range words {
			if name, _, _ := strings.Cut(w, "\t"); x.kind == "module/" || x.kind == "boot-record/" || len(name) == 36 {
				all = append(all, x.kind+w)
			}
		}
	}
	return all, nil
}

func completeSharedValues(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	ss, err := api.All(ctx, f.SharedIdentities, api.SharedIdentityFilter{})
	var words []string
	for _, s := range ss {
		if string(s.Kind) == now.args[0] && s.AddedBy != "" {
			words = append(words, sanitize(s.Value)+"\t"+sanitize(s.Comment))
		}
	}
	return words, err
}

func completeNetworks(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	p, err := f.BootPolicy(ctx)
	var words []string
	for _, n := range p.Networks {
		words = append(words, sanitize(n.Name)+"\t"+sanitize(n.Prefix))
	}
	return words, err
}

func completeSSHKeys(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	p, err := f.BootPolicy(ctx)
	var words []string
	for _, key := range p.SSHKeys {
		fingerprint, comment := api.DescribeSSHKey(key)
		words = append(words, fingerprint+"\t"+sanitize(comment))
	}
	return words, err
}

func completeQuirks(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	p, err := f.BootPolicy(ctx)
	var words []string
	for _, q := range p.Quirks {
		words = append(words, sanitize(q.Name)+"\t"+sanitize(q.Description))
	}
	return words, err
}

func completeFirmwareVendors(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	ms, err := f.FirmwareMinimums(ctx)
	seen := map[string]bool{}
	for _, m := range ms {
		seen[firstNonEmpty(m.Vendor, "-")] = true
	}
	return slices.Sorted(maps.Keys(seen)), err
}

func completeFirmwareParts(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	ms, err := f.FirmwareMinimums(ctx)
	var words []string
	for _, m := range ms {
		if m.Vendor == parseVendor(now.args[0]) {
			words = append(words, m.Part)
		}
	}
	return words, err
}
