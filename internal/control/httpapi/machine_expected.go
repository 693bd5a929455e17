package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerExpectedMachineRoutes registers the routes for imported machines.
func (a *API) registerExpectedMachineRoutes() {
	add(a, op{method: get, path: "/v1/expected-machines", id: "list-expected-machines", summary: "List machines that were imported, with what was seen of each since", acts: may(api.ActMachineRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.ExpectedMachine], error) {
			return listed(s.ExpectedMachines(ctx))
		})
	add(a, op{method: post, path: "/v1/expected-machines", id: "import-machines", summary: "Import a table of machines that are not racked yet: all of it, or nothing; a dry run says what would come of each line", acts: may(api.ActMachineChange), limit: api.MaxImportBytes},
		func(ctx context.Context, s Session, in *body[api.MachineImport]) (api.ImportedMachines, error) {
			return s.ImportMachines(ctx, in.Body)
		})
	do(a, op{method: remove, path: "/v1/expected-machines/{id}", id: "remove-expected-machine", summary: "Forget a machine that was imported; if it has come, it stays", acts: may(api.ActMachineChange), status: 204},
		func(ctx context.Context, s Session, in *id) error { return s.RemoveExpected(ctx, in.ID) })
}
