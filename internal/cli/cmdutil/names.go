package cmdutil

import (
	"cmp"
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
)

// NodeTitler returns NodeTitle bound to ctx and f.
func (a *App) NodeTitler(ctx context.Context, f api.Fleet) func(id string) string {
	return func(id string) string { return a.NodeTitle(ctx, f, id) }
}

// maxTitleLookups is how many nodes NodeTitle fetches one by one before it fetches all.
const maxTitleLookups = 10

// NodeTitle returns the display name of the node with the given ID, or the ID if the
// node is unknown.
func (a *App) NodeTitle(ctx context.Context, f api.Fleet, id string) string {
	if _, known := a.titles[id]; !known && id != "" {
		if a.titles == nil {
			a.titles = map[string]string{}
		}
		filter := api.NodeFilter{Name: id}
		if len(a.titles) == maxTitleLookups {
			filter.Name = "" // Fetch all nodes at once.
		}
		a.titles[id] = id // The ID remains the title if the lookup fails or finds nothing.
		ns, _ := api.All(ctx, f.Nodes, filter)
		for _, n := range ns {
			a.titles[n.ID] = n.Name()
		}
	}
	return display.Clean(a.titles[id])
}

// ListedNodeTitle returns name, or the node's short ID if name is empty. It is for list items that
// carry their node's name, and so need no lookup with NodeTitle.
func ListedNodeTitle(id, name string) string { return display.Clean(cmp.Or(name, api.ShortID(id))) }

// MachineRef returns how a message names a machine: by its serial number, which is printed on the
// chassis, or else by its UUID. To name a machine in a command that is suggested to the user, call
// find.Argument instead.
func MachineRef(r api.Registration) string { return status.CommandArgument(r.Serial, r.ServerUUID) }
