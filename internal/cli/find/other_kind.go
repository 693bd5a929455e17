package find

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// A Kind is a kind of object that commands take by its name.
type Kind string

// Modules, placements, machines and disks have names, which an operator may give to a command that
// wants another kind of object. Erasures and rollouts appear only as the wanted kind.
const (
	KindModule    Kind = "module"
	KindPlacement Kind = "placement"
	KindMachine   Kind = "machine"
	KindDisk      Kind = "disk"
	KindErasure   Kind = "erasure"
	KindRollout   Kind = "rollout"
)

// OtherKind is the last step of every lookup, for a ref that names no object of the wanted kind. If ref
// names nothing at all, OtherKind returns notFound. If ref names an object of another kind, the error
// says so, and lists the related objects of the wanted kind, such as a machine's disks.
//
// If there is exactly one related object, OtherKind returns that object's ID where this is safe. A
// module's name always stands for the module's only placement, and never for any other kind of object.
// Other names stand for a related object only in a read-only command, because a placement's name must
// never drain its machine, nor a machine's name remove its disk.
func OtherKind(ctx context.Context, f api.Fleet, ref string, want Kind, notFound error) (id string, err error) {
	o := identify(ctx, f, ref)
	// A module's name is also the name of its rollout, so it is not a name of the wrong kind.
	isRolloutName := o.kind == KindModule && want == KindRollout
	if o.kind == "" || o.kind == want || isRolloutName {
		return "", notFound
	}
	choices, err := o.related(ctx, f, want)
	if err != nil {
		return "", notFound // The operator may lack the permission to read the related objects.
	}
	isSafe := cmdutil.HasTraits(ctx, trait.ReadOnly)
	if o.kind == KindModule {
		isSafe = want == KindPlacement
	}
	if len(choices) == 1 && isSafe {
		return choices[0].id, nil
	}
	hint := fmt.Sprintf("for the %s itself: muster %s explain %s", o.kind, commandOf[o.kind], display.Clean(ref))
	problem := api.Problemf(api.CodeNotFound, "%q is a %s, but the command needs one %s; %s",
		ref, o.kind, want, listChoices(want, choices))
	return "", otherKindError{cmdutil.WithHint(problem, hint)}
}

// commandOf maps a kind to the group of commands that has its "explain" command.
var commandOf = map[Kind]string{KindModule: "module", KindPlacement: "module", KindMachine: "machine", KindDisk: "disk"}

// An otherKindError tells the user that a name belongs to another kind of object than the command needs.
// A caller must not replace it with a plain "not found" error, which would be less helpful.
type otherKindError struct{ error }

func (e otherKindError) Unwrap() error { return e.error }

// IsOtherKind reports whether err says that a name belongs to another kind of object than was wanted.
func IsOtherKind(err error) bool { return errors.As(err, new(otherKindError)) }

// A choice is an object that the user may have meant. title describes the object in an error, and begins
// with a name that the user can give to the command.
type choice struct{ id, title string }

func listChoices(want Kind, all []choice) string {
	switch len(all) {
	case 0:
		return fmt.Sprint("it has no ", want)
	case 1:
		return fmt.Sprintf("its %s is %s", want, display.Clean(all[0].title))
	}
	return fmt.Sprintf("its %ss are %s", want, firstFew(all, func(c choice) string { return display.Clean(c.title) }))
}

// An object is the module, placement, machine or disk that a name stands for, with its node and
// placements.
type object struct {
	kind       Kind   // empty if the name is unknown
	node       choice // set only for a disk, and for a machine that has a node
	placements []api.PlacementRecord
}

// identify looks ref up as a module, a placement, a machine and a disk, and returns the first match. It
// ignores errors, because the caller already has a "not found" error to fall back on.
func identify(ctx context.Context, f api.Fleet, ref string) object {
	if all, err := placementsOf(ctx, f, ref); err == nil {
		return object{kind: KindModule, placements: all}
	}
	if p, err := lookUpPlacement(ctx, f, ref); err == nil {
		p.NodeName = p.Hostname
		return object{kind: KindPlacement, placements: []api.PlacementRecord{p.PlacementRecord}}
	}
	if m, err := f.MachineView(ctx, ref); err == nil {
		return object{kind: KindMachine, node: choice{m.NodeID, m.Name}, placements: placementsOn(ctx, f, m.NodeID)}
	}
	if d, err := lookUpDisk(ctx, f, ref); err == nil {
		onDisk := slices.DeleteFunc(placementsOn(ctx, f, d.NodeID), func(p api.PlacementRecord) bool { return p.Disk != d.ID })
		return object{kind: KindDisk, node: choice{d.NodeID, cmp.Or(d.NodeName, d.NodeID)}, placements: onDisk}
	}
	return object{}
}

// placementsOn returns the placements on a node, except for the base placement, which muster itself
// adds to nodes. It returns no placements if they cannot be read.
func placementsOn(ctx context.Context, f api.Fleet, nodeID string) []api.PlacementRecord {
	if nodeID == "" {
		return nil
	}
	all, _ := api.All(ctx, f.Placements, api.PlacementFilter{Node: nodeID})
	return slices.DeleteFunc(all, func(p api.PlacementRecord) bool { return p.Kind == api.PlacementBase })
}

// related returns the objects of the wanted kind that belong to o, such as a machine's disks.
func (o object) related(ctx context.Context, f api.Fleet, want Kind) (all []choice, err error) {
	if o.node.id != "" && want == KindMachine {
		return []choice{o.node}, nil
	}
	if o.node.id != "" && o.kind == KindMachine {
		switch want {
		case KindDisk:
			return disksOf(ctx, f, o.node.id)
		case KindErasure:
			return erasuresOf(ctx, f, o.node.id)
		case KindRollout:
			if all, err = nodeRolloutsOf(ctx, f, o.node.id); err != nil {
				return nil, err
			}
		}
	}

	// All other objects are related through o's placements. A module's rollout goes by the module's name.
	for _, p := range o.placements {
		node := cmp.Or(p.NodeName, p.NodeID)
		c := map[Kind]choice{
			KindPlacement: {p.ID, cmp.Or(p.Name, p.ID) + " (on " + node + ")"},
			KindMachine:   {p.NodeID, node},
			KindDisk:      {p.Disk, p.Disk},
			KindModule:    {p.Module, p.Module},
			KindRollout:   {p.Module, p.Module},
		}[want]
		if c.id != "" && !slices.Contains(all, c) {
			all = append(all, c)
		}
	}
	return all, nil
}

func disksOf(ctx context.Context, f api.Fleet, nodeID string) (all []choice, err error) {
	disks, err := api.All(ctx, f.Disks, api.DiskFilter{NodeID: nodeID, State: api.DiskInService})
	for _, d := range disks {
		all = append(all, choice{d.ID, d.Disk.Name()})
	}
	return all, err
}

func erasuresOf(ctx context.Context, f api.Fleet, nodeID string) (all []choice, err error) {
	erasures, err := api.All(ctx, f.Erasures, api.ErasureFilter{NodeID: nodeID})
	for _, e := range erasures {
		all = append(all, choice{e.ID, fmt.Sprintf("%s (disk %s, %s)", api.ShortID(e.ID), e.Disk.Name(), e.State)})
	}
	return all, err
}

// nodeRolloutsOf returns the rollouts that reboot or patch a node, or change its own resources: the newest
// such rollout, and any older rollouts that have not ended.
func nodeRolloutsOf(ctx context.Context, f api.Fleet, nodeID string) (all []choice, err error) {
	rollouts, err := api.All(ctx, f.Rollouts, api.RolloutFilter{})
	for _, r := range rollouts {
		hasNode := r.Own.NodeID == nodeID || slices.ContainsFunc(r.Nodes, func(n api.RolloutNode) bool { return n.ID == nodeID })
		if hasNode && (len(all) == 0 || !r.State.Ended()) {
			all = append(all, choice{r.ID, fmt.Sprintf("%s (%s, %s)", api.ShortID(r.ID), r.Kind, r.State)})
		}
	}
	return all, err
}
