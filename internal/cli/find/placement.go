package find

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// Placement resolves a placement ID, name or ID prefix. Names are reused, so ended
// placements are searched only if no active placement matches.
func Placement(ctx context.Context, f api.Fleet, ref string) (api.PlacementDetail, error) {
	d, err := lookUpPlacement(ctx, f, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return d, err
	}
	// ref may name another kind of object, such as a module, that has exactly one placement.
	id, err := OtherKind(ctx, f, ref, KindPlacement, err)
	if err != nil {
		return d, err
	}
	return f.Placement(ctx, id)
}

// lookUpPlacement is like Placement, but does not try ref as the name of another kind of object.
func lookUpPlacement(ctx context.Context, f api.Fleet, ref string) (api.PlacementDetail, error) {
	d, err := f.Placement(ctx, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return d, err
	}
	// The empty state selects the active placements.
	for _, state := range []api.PlacementState{"", api.PlacementAny} {
		ps, err := api.All(ctx, f.Placements, api.PlacementFilter{Name: ref, State: state})
		if err != nil {
			return d, err
		}
		switch found := matchPlacements(ps, ref); len(found) {
		case 0:
		case 1:
			return f.Placement(ctx, found[0].ID)
		default:
			err := cmdutil.Usagef("%q matches %d placements: %s", ref, len(found), firstFew(found, describePlacement))
			return d, cmdutil.WithHint(err, "select one by its ID prefix")
		}
	}
	return d, cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no module or placement has the name or ID prefix %q", ref),
		"muster module placements; to include ended placements: muster module placements --state any")
}

// matchPlacements returns the placements named ref or, if there are none, the placements whose
// ID starts with ref.
func matchPlacements(ps []api.PlacementRecord, ref string) []api.PlacementRecord {
	named := slices.DeleteFunc(slices.Clone(ps), func(p api.PlacementRecord) bool { return p.Name != ref })

	// A virtual machine that is migrating has a placement of the same name on both the source and
	// the destination node. Choose the source, until the destination has the state PlacementPlaced.
	if len(named) == 2 && named[0].Module == named[1].Module {
		if i := slices.IndexFunc(named, func(p api.PlacementRecord) bool { return p.State == api.PlacementMoving }); i >= 0 {
			source, destination := named[i], named[1-i]
			if destination.State == api.PlacementPlaced {
				return []api.PlacementRecord{destination}
			}
			return []api.PlacementRecord{source}
		}
	}
	if len(named) > 0 || len(ref) < api.MinIDPrefix {
		return named
	}
	return slices.DeleteFunc(ps, func(p api.PlacementRecord) bool { return !api.MatchesID(p.ID, strings.ToLower(ref)) })
}

func describePlacement(p api.PlacementRecord) string {
	return fmt.Sprintf("%s (%s, created %s)", p.ID, p.State, p.CreatedAt.UTC().Format(time.DateTime))
}
