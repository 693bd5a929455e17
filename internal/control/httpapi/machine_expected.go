package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerExpectedMachineRoutes registers the routes for imported machines.
func (a *API) registerExpectedMachineRoutes() {
	handleList(a, op{method: get, path: "/v1/expected-machines", id: "list-expected-machines", summary: "List imported machines and their matches", actions: anyOf(api.ActMachineRead)}, Session.ExpectedMachines)
	handleJSON(a, op{method: post, path: "/v1/expected-machines", id: "import-machines", summary: "Import a table of expected machines atomically; a dry run reports the result of each row", actions: anyOf(api.ActMachineChange), limit: api.MaxImportBytes},
		func(ctx context.Context, s Session, in *body[api.MachineImport]) (api.ImportedMachines, error) {
			return s.ImportMachines(ctx, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/expected-machines/{id}", id: "remove-expected-machine", dryRun: true, summary: "Delete an expected machine; a machine that matched it is not affected", actions: anyOf(api.ActMachineChange), status: 204},
		func(ctx context.Context, s Session, in *idInput) error { return s.RemoveExpected(ctx, in.ID) })
}
