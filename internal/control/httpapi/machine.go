package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

type machineID struct {
	ID string `path:"id" maxLength:"64"`
}

type machineEvent struct {
	ID    string `path:"id" maxLength:"64"`
	Event string `path:"event" maxLength:"64" doc:"accept, separate, move-nic or forget"`
}

type sharedValue struct {
	Kind  string `path:"kind" enum:"uuid,serial,mac"`
	Value string `path:"value" maxLength:"128"`
}

// registerMachineRoutes registers the routes of api.MachineService.
func (a *API) registerMachineRoutes() {
	handleList(a, op{method: get, path: "/v1/machines", id: "list-machines", summary: "List machines, both registered and blocked by a conflict", actions: anyOf(api.ActMachineRead)}, Session.Machines)
	handleJSON(a, op{method: get, path: "/v1/machines/{id}", id: "get-machine", summary: "Get a machine with its identity evidence and conflicts", actions: anyOf(api.ActMachineRead)},
		func(ctx context.Context, s Session, in *machineID) (api.Machine, error) {
			return s.Machine(ctx, in.ID)
		})
	handleJSON(a, op{method: post, path: "/v1/machines/{id}/{event}", id: "transition-machine", dryRun: true, summary: "Resolve a conflict: accept, separate, move-nic or forget", actions: anyOf(api.ActIdentityChange)},
		func(ctx context.Context, s Session, in *machineEvent) (api.Machine, error) {
			e, err := parseEvent(lifecycle.Machines, "a machine", in.Event)
			if err != nil {
				return api.Machine{}, err
			}
			return s.TransitionMachine(ctx, in.ID, e)
		})
	handleJSON(a, op{method: put, path: "/v1/machines/{id}/note", id: "note-machine", summary: "Set a machine's note; an empty note removes it", actions: anyOf(api.ActMachineChange)},
		func(ctx context.Context, s Session, in *idBody[api.Note]) (api.Machine, error) {
			return s.NoteMachine(ctx, in.ID, in.Body)
		})
	handleList(a, op{method: get, path: "/v1/shared-identities", id: "list-shared-identities", summary: "List UUIDs, serial numbers and MAC addresses that many machines share", actions: anyOf(api.ActMachineRead)}, Session.SharedIdentities)
	handleJSON(a, op{method: post, path: "/v1/shared-identities", id: "add-shared-identity", summary: "Stop using a UUID, serial number or MAC address as identity evidence", actions: anyOf(api.ActIdentityChange)},
		func(ctx context.Context, s Session, in *body[api.SharedIdentity]) (api.SharedIdentity, error) {
			return s.AddSharedIdentity(ctx, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/shared-identities/{kind}/{value}", id: "remove-shared-identity", dryRun: true, summary: "Use a value as identity evidence again", actions: anyOf(api.ActIdentityChange)},
		func(ctx context.Context, s Session, in *sharedValue) error {
			return s.RemoveSharedIdentity(ctx, api.SharedKind(in.Kind), in.Value)
		})
}
