package find

import (
	"cmp"
	"context"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// A Workload is a module with all its placements, or one placement.
type Workload struct {
	Module     string                // empty if the user named a placement
	Placements []api.PlacementRecord // the active placements of Module
	Placement  api.PlacementDetail   // set only if Module is empty
}

// ModuleOrPlacement resolves ref as the name of a module. If there is no such module, it resolves ref
// as the name or ID of a placement.
func ModuleOrPlacement(ctx context.Context, f api.Fleet, ref string) (Workload, error) {
	all, err := placementsOf(ctx, f, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return Workload{Module: ref, Placements: all}, err
	}
	p, err := Placement(ctx, f, ref)
	return Workload{Placement: p}, err
}

// placementsOf returns the active placements of a module. The error has CodeNotFound if there is no such module.
func placementsOf(ctx context.Context, f api.Fleet, module string) ([]api.PlacementRecord, error) {
	if module == "" { // An empty filter would match every placement.
		return nil, api.Problemf(api.CodeNotFound, "no module has an empty name")
	}
	all, err := api.All(ctx, f.Placements, api.PlacementFilter{Module: module})
	if err != nil {
		return nil, err
	}
	// An operator whose access is limited to some nodes is not told which modules exist. For an
	// unknown module, the control plane gives such an operator an empty list instead of an error.
	if len(all) == 0 && cmdutil.IsLimited(ctx) {
		return nil, api.Problemf(api.CodeNotFound, "none of your nodes runs a module named %q", module)
	}
	return all, nil
}

// Module returns the name of the module that the command-line argument ref stands for. ref may also
// name a related object; see OtherKind. An unknown name is returned as it is, for the control plane
// to refuse.
func Module(ctx context.Context, f api.Fleet, ref string) (string, error) {
	return orUnchanged(ctx, f, ref, KindModule)
}

// Rollout returns the rollout ID or module name under which the control plane finds the rollout that
// ref stands for. An unknown name is returned as it is, for the control plane to refuse.
func Rollout(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if _, err := f.Rollout(ctx, ref); err == nil {
		return ref, nil
	}
	return orUnchanged(ctx, f, ref, KindRollout)
}

// orUnchanged handles a ref that names an object of another kind than the wanted one: as OtherKind
// does, it returns the ID of the related object of the wanted kind, or an error. It returns any other
// ref unchanged.
func orUnchanged(ctx context.Context, f api.Fleet, ref string, want Kind) (string, error) {
	id, err := OtherKind(ctx, f, ref, want, nil)
	if err != nil {
		return "", err
	}
	return cmp.Or(id, ref), nil
}

// FirstArgument wraps command c, so that its first argument, if there is one, is translated by the
// function resolve before the command runs. It returns c.
func FirstArgument(a *cmdutil.App, resolve func(context.Context, api.Fleet, string) (string, error), c *cobra.Command) *cobra.Command {
	run := c.RunE
	c.RunE = a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
		if len(args) == 0 {
			return run(c, args)
		}
		name, err := resolve(c.Context(), f, args[0])
		if err != nil {
			return err
		}
		return run(c, append([]string{name}, args[1:]...))
	})
	return c
}
