package modulecmd

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func placementRelease(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "release MODULE|PLACEMENT",
		Short: "Give up the data of a placement, or all that a module has left behind",
		Long: `Give up the data of a placement. Nothing is erased.

A placement that must leave its node stays there as long as no copy of its data is known.
Releasing it lets it leave, and its replacement starts empty. In the same way, it lets a
placement get a version or a variable that changes where it keeps its data.

The data that an ended placement left behind is listed until you release it. Delete or move
the files first: afterwards, a new placement of the module may find them on that node, and
an erasure of the node or disk no longer waits for them. A module's name releases all such
data, and never that of an active placement.

You must type the module's name, or pass it with --abandon-data.`,
		Example: `  muster module release db-1
  muster module release db --yes --abandon-data db`,
		Annotations: trait.Set(trait.ImpactChecked | trait.Disruptive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			all, r, err := findDataToRelease(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			module := all[0].Module
			change := cmdutil.Change{Action: "release the data of " + api.ListData(all),
				Request: func(ctx context.Context) error { return cmdutil.ErrorOf(f.ReleaseData(ctx, module, r)) },
				Gated:   []api.Impact{{Module: module, AbandonsData: true, Data: all}}}
			if err := a.ConfirmChange(c, change); err != nil {
				return err
			}
			result, err := f.ReleaseData(c.Context(), module, r)
			if err != nil {
				return err
			}
			return a.PrintResult(result, func(w io.Writer) { printReleased(w, result) })
		}),
	}
}

// findDataToRelease returns the data that "muster module release" gives up: the data of one placement, or
// all data that a module's ended placements have left behind. It returns an error if there is no such data.
func findDataToRelease(ctx context.Context, f cmdutil.Fleet, ref string) (all []api.PlacementData, r api.ReleaseDataRequest, _ error) {
	// Look at the data that is left behind first. After a restore, the database may not know its module or placement.
	left, err := findLeftBehind(ctx, f, "", "")
	if err != nil {
		return nil, r, err
	}
	for _, d := range left {
		if d.Placement == ref {
			return []api.PlacementData{d}, api.ReleaseDataRequest{Placement: ref}, nil
		}
		if d.Module == ref {
			all = append(all, d)
		}
	}
	if len(all) > 0 {
		return all, r, nil
	}
	w, err := find.ModuleOrPlacement(ctx, f, ref)
	if err != nil {
		return nil, r, err
	}
	if p := w.Placement; w.Module == "" { // the user named a placement
		return []api.PlacementData{{
			Placement: p.ID,
			Name:      p.Name,
			Module:    p.Module,
			Node:      p.NodeID,
			NodeName:  api.NodeTitle(p.NodeID, p.Hostname, ""),
			Ended:     p.Target != nil && p.Target.HasEnded(),
		}}, api.ReleaseDataRequest{Placement: p.ID}, nil
	}
	var names []string
	for _, p := range w.Placements {
		names = append(names, p.Name)
	}
	err = api.Problemf(api.CodeNotFound, "module %s has left no data behind", w.Module)
	if len(names) > 0 {
		err = cmdutil.WithHint(err, "to give up the data of an active placement, name it: "+display.Clean(api.ListSome(names)))
	}
	return nil, r, err
}

func printReleased(w io.Writer, r api.ReleasedData) {
	fmt.Fprintf(w, "gave up the data of %s\n", display.Clean(api.ListData(r.Released)))
}

// AbandonForRemoval gives up the data that the modules named by --abandon-data have on the node or disk
// in r. Call it after the removal of that node or disk has started.
func AbandonForRemoval(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, r api.ReleaseDataRequest) error {
	for _, module := range a.Flags.AbandonData {
		result, err := f.ReleaseData(ctx, module, r)
		if err != nil {
			return fmt.Errorf("the removal has started, but the data of module %s was not abandoned: %w", display.Clean(module), err)
		}
		if len(result.Released) == 0 {
			a.Warn(a.Stderr, "--abandon-data %s had no effect: no data of that module is waiting for a decision there", module)
		} else {
			printReleased(a.Stderr, result)
		}
	}
	return nil
}

// findLeftBehind returns the data that a module's ended placements have left on a node. An empty module or
// node matches every module or node.
func findLeftBehind(ctx context.Context, f cmdutil.Fleet, module, node string) ([]api.PlacementData, error) {
	health, err := f.FleetHealth(ctx)
	return slices.DeleteFunc(slices.Clone(health.LeftBehind), func(d api.PlacementData) bool {
		isOtherNode := node != "" && d.Node != node
		isOtherModule := module != "" && d.Module != module
		return isOtherNode || isOtherModule
	}), err
}

// PrintLeftBehind lists data that ended placements have left on their nodes.
func PrintLeftBehind(w io.Writer, all []api.PlacementData) {
	for _, d := range all {
		fmt.Fprintf(w, "%s; to release it: muster %s\n", display.Clean(d.Summary()), api.ReleaseCommand(d.Placement))
	}
}
