package httpapi

import (
	"context"

	"muster.internal/api"
)

type claimQuery struct {
	ID     string `path:"id" maxLength:"64"`
	Unless string `query:"unless" enum:"held,draining,released" doc:"With wait: respond once the claim is not in this state"`
	Wait   int    `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for the claim to leave the state given by unless"`
}

// registerClaimRoutes registers the routes of api.ClaimService.
func (a *API) registerClaimRoutes() {
	handleList(a, op{method: get, path: "/v1/claims", id: "list-claims", summary: "List the claims of other schedulers", actions: anyOf(api.ActNodeRead, api.ActClaim)}, Session.Claims)
	handleJSON(a, op{method: get, path: "/v1/claims/{id}", id: "get-claim", summary: "Get a claim, optionally waiting for its state to change", actions: anyOf(api.ActNodeRead, api.ActClaim), long: true},
		func(ctx context.Context, s Session, in *claimQuery) (api.Claim, error) {
			return s.Claim(ctx, in.ID, api.ClaimWait{Unless: api.ClaimState(in.Unless), Wait: secondsToDuration(in.Wait)})
		})
	handleJSON(a, op{method: post, path: "/v1/claims", id: "add-claim", summary: "Claim a node or disk, or renew the caller's existing claim", actions: anyOf(api.ActClaim), status: 201},
		func(ctx context.Context, s Session, in *body[api.CreateClaimRequest]) (api.Claim, error) {
			return s.AddClaim(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/claims/{id}/renew", id: "renew-claim", summary: "Renew the caller's claim", actions: anyOf(api.ActClaim)},
		func(ctx context.Context, s Session, in *idBody[api.ClaimRenewal]) (api.Claim, error) {
			return s.RenewClaim(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/claims/{id}/release", id: "release-claim", summary: "Release the caller's claim", actions: anyOf(api.ActClaim)},
		func(ctx context.Context, s Session, in *idInput) (api.Claim, error) {
			return s.ReleaseClaim(ctx, in.ID)
		})
	handleJSON(a, op{method: post, path: "/v1/claims/{id}/break", id: "break-claim", dryRun: true, summary: "End another caller's claim", actions: anyOf(api.ActClaimBreak)},
		func(ctx context.Context, s Session, in *idBody[api.ClaimBreak]) (api.Claim, error) {
			return s.BreakClaim(ctx, in.ID, in.Body)
		})
}
