package cli

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func (a *app) placementRelease() *cobra.Command {
	var name string
	c := &cobra.Command{
		Use:   "release {PLACEMENT | --module MODULE}",
		Short: "Give up the data of a placement",
		Long: `Give up the data of a placement. Nothing is erased.

A placement that must leave its node stays there as long as no copy of its data is known.
Releasing it lets it leave, and its replacement starts empty.

The data that an ended placement left behind is listed until you release it. Delete or move
the files first: afterwards, a new placement of the module may find them on that node, and
a removal of the node or disk no longer waits for them.

You must type the module's name, or pass it with --abandon-data.`,
		Example: `  muster placement release db-1
  muster placement release --module db --yes --abandon-data db`,
		Args: cobra.MaximumNArgs(1),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			ctx, module := c.Context(), name
			var r api.ReleaseDataRequest
			if (len(args) == 1) == (module != "") {
				return usagef("name either a placement or a module")
			} else if module == "" {
				p, err := findPlacement(ctx, f, args[0])
				if err != nil {
					return err
				}
				module, r.Placement = p.Module, p.ID
			}
			result, err := f.ReleaseData(api.WithDryRun(ctx), module, r)
			if err != nil {
				return err
			} else if len(result.Released) == 0 {
				return api.Problemf(api.CodeNotFound, "module %s has left no data behind", module)
			}
			change := pendingChange{action: "release the data of " + api.ListData(result.Released),
				gated: []api.Impact{{Module: module, AbandonsData: true, Data: result.Released}}}
			if err := a.confirmChange(c, change); err != nil {
				return err
			}
			if result, err = f.ReleaseData(ctx, module, r); err != nil {
				return err
			}
			return a.printResult(result, func(w io.Writer) { printReleased(w, result) })
		}),
	}
	c.Flags().StringVar(&name, "module", "", "release all the data that this module has left behind")
	return c
}

func printReleased(w io.Writer, r api.ReleasedData) {
	fmt.Fprintf(w, "gave up the data of %s\n", sanitize(api.ListData(r.Released)))
}

// abandonForRemoval gives up the data that --abandon-data names on a node or disk whose removal has started.
func (a *app) abandonForRemoval(ctx context.Context, f fleet, r api.ReleaseDataRequest) error {
	for _, module := range a.shared.abandonData {
		result, err := f.ReleaseData(ctx, module, r)
		if err != nil {
			return fmt.Errorf("the removal has started, but the data of module %s was not abandoned: %w", sanitize(module), err)
		} else if len(result.Released) == 0 {
			a.warn(a.stderr, "--abandon-data %s had no effect: no data of that module is waiting for a decision there", sanitize(module))
		} else {
			printReleased(a.stderr, result)
		}
	}
	return nil
}

// printLeftBehind lists data that ended placements have left on their nodes.
func printLeftBehind(w io.Writer, all []api.PlacementData) {
	for _, d := range all {
		fmt.Fprintf(w, "%s; to release it: muster %s\n", sanitize(d.Summary()), api.ReleaseCommand(d.Placement))
	}
}
