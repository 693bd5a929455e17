package cli

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// completers maps placeholders to their completers. Placeholders that are not listed
// take free-form values.
var completions = map[string]lister{
	"BLUEPRINT": blueprintWords, "diff FROM": blueprintWords, "diff TO": blueprintWords,
	"inventory FROM": collectionWords, "inventory TO": collectionWords,
	"BOOTER":          booterWords,
	"CLAIM":           claimWords,
	"DISK":            diskWords,
	"adopt DISK":      unadoptedWords,
	"IMAGE":           imageWords,
	"key ID":          keyWords,
	"token ID":        tokenWords,
	"KIND":            of(api.WindowKinds),
	"KEY=VALUE":       labelWordsOf,
	"MACHINE":         machineWords,
	"machine MACHINE": hardwareWords,
	"NIC":             nicWords,
	"NODE":            nodeWords,
	"NODE|MACHINE":    machineWords,
	"NODE|DISK":       nodeOrDiskWords,
	"module NAME":     moduleWords,
	"plan NAME":       moduleWords,
	"operator NAME":   operatorWords,
	"provider NAME":   providerWords,
	"secret NAME":     secretWords,
	"unexpect NAME":   expectedWords,
	"add PART":        partWords,
	"add SERIAL":      partWords,
	"PLACEMENT":       placementWords,
	"PROVIDER":        providerWords,
	"RESOURCE":        ownedWords,
	"SHIPPED":         shippedWords,
	"take|keep":       of([]string{"take", "keep"}),
	"UUID":            machineWords,
	"uuid|serial|mac": of(api.SharedKinds),
	"rm VALUE":        sharedWords,
	"rm VENDOR":       minimumVendors,
	"rm PART":         minimumParts,
	"wanted VERSION":  versionWords,

	"--node": nodeWords, "--as": nodeWords, "moves --machine": machineWords,
	"--module": moduleWords, "show --version": versionWords,
	"--holder": holderWords, "--subject": subjectWords,
	"--image": imageWords, "--enrollment-image": imageWords, "--rescue-image": imageWords,
	"--rm-network": networkWords, "--exclude": surveyedWords,
	"--label": labelWordsOf, "--selector": labelWordsOf,
}

func of[S ~string](all []S) lister {
	return func(context.Context, fleet, call) ([]string, error) { return words(all), nil }
}

// completeMachines completes the UUIDs, hostnames and serial numbers of the machines
// that the command accepts.
func machineWords(ctx context.Context, f fleet, now call) ([]string, error) {
	rs, err := allRegistrations(ctx, f, "")
	takes := now.takes(lifecycle.Registrations)
	var words []string
	for _, r := range rs {
		if now.command.Name() == "readmit" && r.Tombstone == nil || now.command.Name() != "readmit" && takes != nil && !takes[string(r.State)] {
			continue
		}
		words = append(words, r.ServerUUID+"\t"+said(strings.TrimSpace(r.Hostname+" "+r.Serial)+" "+string(r.State)))
		words = append(words, calledSo(short(r.ServerUUID), r.Hostname, r.Serial)...)
	}
	return words, err
}

// aliasCandidates returns a candidate for each name that is a single word, described by
// what.
func calledSo(what string, names ...string) (words []string) {
	for _, w := range names {
		if oneWord(w) {
			words = append(words, said(w)+"\t"+what)
		}
	}
	return words
}

// completeNodes completes the nodes that the command accepts. Hostnames and serial
// numbers refer to a machine's newest node.
func nodeWords(ctx context.Context, f fleet, now call) ([]string, error) {
	ns, err := f.Nodes(ctx)
	takes := now.takes(lifecycle.Nodes)
	var words []string
	for _, n := range ns {
		if n.State == api.NodeDecommissioned && !now.reads() || takes != nil && !takes[string(n.Policy)] {
			continue
		}
		words = append(words, n.ID+"\t"+said(strings.TrimSpace(n.Hostname+" "+n.Serial)+" "+string(n.State)))
		if n.State != api.NodeDecommissioned {
			words = append(words, calledSo(api.ShortID(n.ID), n.Hostname, n.Serial)...)
		}
	}
	return words, err
}

func diskWords(ctx context.Context, f fleet, now call) ([]string, error) {
	ds, err := f.Disks(ctx)
	takes := now.takes(lifecycle.Disks)
	var words []string
	for _, d := range ds {
		if d.State == api.DiskDecommissioned && !now.reads() || takes != nil && !takes[string(d.Policy)] {
			continue
		}
		words = append(words, d.ID+"\t"+said(d.Disk.Describe()))
		words = append(words, calledSo(said(d.Disk.Path), d.Disk.Serial)...)
	}
	return words, err
}

func nodeOrDiskWords(ctx context.Context, f fleet, now call) ([]string, error) {
	nodes, err := nodeWords(ctx, f, now)
	if err != nil {
		return nil, err
	}
	disks, err := diskWords(ctx, f, now)
	return append(nodes, disks...), err
}

// completeUnadoptedDisks completes the adoptable disks of the node given as the first
// argument.
func unadoptedWords(ctx context.Context, f fleet, now call) ([]string, error) {
	if len(now.args) == 0 { // With --selector there is no single node.
		return nil, nil
	}
	n, err := node(ctx, f, now.args[0])
	if err != nil {
		return nil, err
	}
	ds, err := f.UnadoptedDisks(ctx)
	var words []string
	for _, d := range ds {
		if d.NodeID == n.ID && d.Refused == "" {
			words = append(words, calledSo(said(d.Disk.Describe()), first(d.Disk.Serial, d.Disk.WWN, d.Disk.Path))...)
		}
	}
	return words, err
}

// completeSurveyedDisks completes the disks of the machine whose setup is being
// planned.
func surveyedWords(ctx context.Context, f fleet, now call) ([]string, error) {
	if len(now.args) == 0 {
		return nil, nil
	}
	r, err := machine(ctx, f, now.args[0])
	if err != nil {
		return nil, err
	}
	var words []string
	for _, d := range r.Disks {
		words = append(words, calledSo(said(d.Describe()), d.Path)...)
	}
	return words, nil
}

func nicWords(ctx context.Context, f fleet, now call) ([]string, error) {
	rs, err := allBootRecords(ctx, f, "")
	takes := now.takes(lifecycle.BootRecords)
	if now.command.Name() == "set" { // "set" accepts records in any state.
		takes = nil
	}
	var words []string
	for _, r := range rs {
		if takes == nil || takes[string(r.State)] {
			words = append(words, r.MAC+"\t"+strings.TrimSpace(r.Address+" "+string(r.State)))
		}
	}
	return words, err
}

// completeHardware completes the machines whose conflict the command can resolve.
func hardwareWords(ctx context.Context, f fleet, now call) ([]string, error) {
	ms, err := allMachines(ctx, f, "")
	var words []string
	for _, m := range ms {
		if now.takes(lifecycle.Machines) != nil && !slices.Contains(m.Actions, now.command.Name()) {
			continue
		}
		words = append(words, m.ID+"\t"+said(strings.TrimSpace(m.Serial+" "+string(m.State)+" "+m.Case)))
		words = append(words, calledSo(api.ShortID(m.ID), m.Serial, m.BootMAC)...)
	}
	return words, err
}

func expectedWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	xs, err := f.ExpectedMachines(ctx)
	var words []string
	for _, x := range xs {
		words = append(words, said(inventory.ExpectedName(x.ExpectedRow))+"\t"+said(inventory.ExpectedEvidence(x.ExpectedRow)))
	}
	return words, err
}

func imageWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	is, err := f.Images(ctx)
	var words []string
	for _, i := range is {
		words = append(words, i.Name+"\t"+i.Comment)
	}
	return words, err
}

func booterWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	bs, err := f.Booters(ctx)
	var words []string
	for _, b := range bs {
		words = append(words, b.Booter+"\t"+b.Address)
	}
	return words, err
}

func keyWords(ctx context.Context, f fleet, now call) ([]string, error) {
	ks, err := f.Keys(ctx)
	var words []string
	for _, k := range ks {
		if now.command.Name() != "rotate" || k.Scope != api.ScopeAgent { // Agent keys cannot be rotated by an operator.
			words = append(words, k.ID+"\t"+strings.TrimSpace(string(k.Scope)+" "+said(k.Comment)))
		}
	}
	return words, err
}

func tokenWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	ts, err := f.EnrollmentTokens(ctx)
	var words []string
	for _, t := range ts {
		if t.State == api.TokenUnused {
			words = append(words, t.ID+"\t"+said(t.Comment))
		}
	}
	return words, err
}

func operatorWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	os, err := f.Operators(ctx)
	var words []string
	for _, o := range os {
		words = append(words, o.Name+"\t"+string(o.Role))
	}
	return words, err
}

func providerWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	ps, err := f.Providers(ctx)
	var words []string
	for _, p := range ps {
		words = append(words, said(p.Name)+"\t"+said(p.Address))
	}
	return words, err
}

func claimWords(ctx context.Context, f fleet, now call) ([]string, error) {
	cs, err := f.Claims(ctx, api.ClaimFilter{Ended: now.reads()})
	var words []string
	for _, c := range cs {
		words = append(words, c.ID+"\t"+said(c.Holder)+" on "+api.ShortID(first(c.DiskID, c.NodeID)))
	}
	return words, err
}

func holderWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	cs, err := f.Claims(ctx, api.ClaimFilter{Ended: true})
	seen := map[string]bool{}
	for _, c := range cs {
		seen[said(c.Holder)] = true
	}
	return slices.Sorted(maps.Keys(seen)), err
}

func moduleWords(ctx context.Context, f fleet, now call) ([]string, error) {
	vs, err := f.Modules(ctx)
	var words []string
	for _, v := range vs {
		if leaves := now.command.Name() == "rm" || now.command.Name() == "plan"; v.Desired || !leaves {
			words = append(words, v.Name+"\t"+said(v.Place))
		}
	}
	return words, err
}

// completeVersions completes the versions of the module given as the first argument.
func versionWords(ctx context.Context, f fleet, now call) ([]string, error) {
	if len(now.args) == 0 {
		return nil, nil
	}
	vs, err := f.Module(ctx, now.args[0])
	var words []string
	for _, v := range vs {
		is := "added by " + said(v.AddedBy)
		if v.Desired {
			is = "desired"
		}
		words = append(words, strconv.FormatInt(v.Version, 10)+"\t"+is)
	}
	return words, err
}

func shippedWords(context.Context, fleet, call) ([]string, error) {
	all, err := shippedModules()
	var words []string
	for _, m := range all {
		what, _, _ := strings.Cut(m.What, ".")
		words = append(words, m.Name+"\t"+what)
	}
	return words, err
}

func placementWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	ps, err := allPlacements(ctx, f, api.PlacementFilter{})
	var words []string
	for _, p := range ps {
		if p.Name != "" {
			words = append(words, p.Name+"\t"+said(p.Module+" "+string(p.State)))
		}
		words = append(words, p.ID+"\t"+said(p.Module+" "+string(p.State)))
	}
	return words, err
}

func blueprintWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	bs, err := f.Blueprints(ctx, 0, 50)
	words := []string{"target\tthe blueprint being applied"}
	for _, b := range bs {
		words = append(words, strconv.FormatInt(b.Number, 10)+"\t"+said(b.Reason))
	}
	return words, err
}

// completeCollections completes the inventory collection numbers of the node given as
// the first argument.
func collectionWords(ctx context.Context, f fleet, now call) ([]string, error) {
	id, err := nodeOrMachine(ctx, f, now.args[0])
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

// completeOwnedResources completes the owned resources of the node given as the first
// argument.
func ownedWords(ctx context.Context, f fleet, now call) ([]string, error) {
	if len(now.args) == 0 { // With --selector there is no single node.
		return nil, nil
	}
	n, err := node(ctx, f, now.args[0])
	if err != nil {
		return nil, err
	}
	o, err := f.NodeOwned(ctx, n.ID)
	var words []string
	for _, x := range o.Owned {
		words = append(words, said(string(x.Ref))+"\t"+said(x.OriginText()))
	}
	return words, err
}

// completeLabels completes the existing node or disk labels.
func labelWordsOf(ctx context.Context, f fleet, now call) ([]string, error) {
	seen := map[string]bool{}
	note := func(labels map[string]string) {
		for key, value := range labels {
			seen[key+"="+value] = true
		}
	}
	if now.command.Parent().Name() == "disk" && now.command.Name() != "adopt" {
		ds, err := f.Disks(ctx)
		for _, d := range ds {
			note(d.Labels)
		}
		return slices.Sorted(maps.Keys(seen)), err
	}
	ns, err := f.Nodes(ctx)
	for _, n := range ns {
		note(n.Labels)
	}
	return slices.Sorted(maps.Keys(seen)), err
}

// completeSubjects completes the subjects of audit entries and events.
func subjectWords(ctx context.Context, f fleet, now call) ([]string, error) {
	var all []string
	for _, x := range []struct {
		kind string
		list lister
	}{{"node/", nodeWords}, {"registration/", machineWords}, {"boot-record/", nicWords}, {"disk/", diskWords}, {"placement/", placementWords}, {"module/", moduleWords}} {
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

func sharedWords(ctx context.Context, f fleet, now call) ([]string, error) {
	ss, err := f.SharedIdentities(ctx)
	var words []string
	for _, s := range ss {
		if string(s.Kind) == now.args[0] && s.AddedBy != "" {
			words = append(words, said(s.Value)+"\t"+said(s.Comment))
		}
	}
	return words, err
}

func networkWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	p, err := f.BootPolicy(ctx)
	var words []string
	for _, n := range p.Networks {
		words = append(words, said(n.Name)+"\t"+said(n.Prefix))
	}
	return words, err
}

func minimumVendors(ctx context.Context, f fleet, _ call) ([]string, error) {
	ms, err := f.FirmwareMinimums(ctx)
	seen := map[string]bool{}
	for _, m := range ms {
		seen[first(m.Vendor, "-")] = true
	}
	return slices.Sorted(maps.Keys(seen)), err
}

func minimumParts(ctx context.Context, f fleet, now call) ([]string, error) {
	ms, err := f.FirmwareMinimums(ctx)
	var words []string
	for _, m := range ms {
		if m.Vendor == vendor(now.args[0]) {
			words = append(words, m.Part)
		}
	}
	return words, err
}
