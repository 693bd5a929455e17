package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

type uuidEvent struct {
	UUID  string `path:"uuid" maxLength:"64"`
	Event string `path:"event" maxLength:"64" doc:"cancel-setup, disable or factory-reset"`
}

type claimCode struct {
	Code string `json:"code" doc:"The code that the machine displays: XXX-XXX"`
}

// registerRegistrationRoutes registers the routes of api.RegistrationService.
func (a *API) registerRegistrationRoutes() {
	handleList(a, op{method: get, path: "/v1/registrations", id: "list-registrations", summary: "List registrations", actions: anyOf(api.ActRegistrationRead)}, Session.Registrations)
	handleJSON(a, op{method: get, path: "/v1/registrations/{uuid}", id: "get-registration", summary: "Get a registration", actions: anyOf(api.ActRegistrationRead)},
		func(ctx context.Context, s Session, in *uuidInput) (api.Registration, error) {
			return s.Registration(ctx, in.UUID)
		})
	handleJSON(a, op{method: get, path: "/v1/registrations/{uuid}/history", id: "get-registration-history", summary: "List a machine's past states, even if its registration was deleted", actions: anyOf(api.ActRegistrationRead)},
		func(ctx context.Context, s Session, in *uuidInput) (list[api.Period], error) {
			return newList(s.RegistrationHistory(ctx, in.UUID))
		})
	handleNoContent(a, op{method: remove, path: "/v1/registrations/{uuid}", id: "delete-registration", dryRun: true, summary: "Delete a registration; succeeds if it does not exist", actions: anyOf(api.ActRegistrationChange)},
		func(ctx context.Context, s Session, in *uuidInput) error { return s.DeleteRegistration(ctx, in.UUID) })
	handleJSON(a, op{method: post, path: "/v1/registrations/{uuid}/approve", id: "approve-machine", summary: "Approve a pending machine if the claim code is its own", actions: anyOf(api.ActRegistrationApprove)},
		func(ctx context.Context, s Session, in *uuidBody[claimCode]) (api.Registration, error) {
			return s.ApproveMachine(ctx, in.UUID, in.Body.Code)
		})
	handleJSON(a, op{method: post, path: "/v1/claim-codes/approve", id: "approve-claim-code", summary: "Approve the pending registration that has this claim code", actions: anyOf(api.ActRegistrationApprove)},
		func(ctx context.Context, s Session, in *body[claimCode]) (api.Registration, error) {
			return s.ApproveCode(ctx, in.Body.Code)
		})
	handleJSON(a, op{method: post, path: "/v1/registrations/{uuid}/readmit", id: "readmit", summary: "Remove the tombstone of an expunged machine", actions: anyOf(api.ActExpunge)},
		func(ctx context.Context, s Session, in *uuidInput) (api.Registration, error) {
			return s.TransitionRegistration(ctx, in.UUID, lifecycle.Readmit)
		})
	handleJSON(a, op{method: post, path: "/v1/registrations/{uuid}/{event}", id: "transition-registration", dryRun: true, summary: "Apply an event to a registration (cancel-setup, disable, factory-reset)", actions: anyOf(api.ActRegistrationChange)},
		func(ctx context.Context, s Session, in *uuidEvent) (api.Registration, error) {
			e, err := parseEvent(lifecycle.Registrations, "a registration", in.Event)
			if err != nil {
				return api.Registration{}, err
			}
			if e == lifecycle.Readmit { // readmit has its own route with a stricter permission
				return api.Registration{}, api.Problemf(api.CodeForbidden, "readmitting a machine requires an admin operator")
			}
			return s.TransitionRegistration(ctx, in.UUID, e)
		})
}
