package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
)

type healthList struct {
	Health []api.PlacementHealth `json:"health" nullable:"false"`
}

// registerLinkRoutes registers the routes that an agent calls with its node certificate.
func (a *API) registerLinkRoutes() {
	handleJSON(a, op{method: post, path: "/v1/link/certificate", id: "link-certificate", summary: "Issue or renew a node certificate", actions: anyOf(api.ActLinkCertificate)},
		func(ctx context.Context, s Session, in *body[api.CertificateRequest]) (api.Certificate, error) {
			return s.LinkCertificate(ctx, in.Body)
		})
	handlePoll(a, op{method: post, path: "/v1/link/next", id: "link-next", summary: "Wait for a new declaration or command", actions: anyOf(api.ActLink), long: true, lenient: true},
		func(ctx context.Context, s Session, in *body[api.LinkPoll]) (api.LinkResponse, error) {
			return s.LinkNext(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/link/key", id: "link-key", summary: "Get the next agent key after a rekey command", actions: anyOf(api.ActLink)},
		func(ctx context.Context, s Session, _ *noInput) (api.LinkKey, error) { return s.LinkKey(ctx) })
	handleNoContent(a, op{method: post, path: "/v1/link/report", id: "link-report", summary: "Report the result of an apply", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[resource.Report]) error {
			return s.LinkReport(ctx, in.Body)
		})
	handleNoContent(a, op{method: put, path: "/v1/link/profile", id: "link-profile", summary: "Report the machine's profile", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[api.Profile]) error {
			return s.LinkProfile(ctx, in.Body)
		})
	handleNoContent(a, op{method: put, path: "/v1/link/hardware", id: "link-hardware", summary: "Report the machine's hardware inventory", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[api.Hardware]) error {
			return s.LinkHardware(ctx, in.Body)
		})
	handleNoContent(a, op{method: put, path: "/v1/link/owned", id: "link-set-owned", summary: "Replace the stored list of resources that the agent manages", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[ownedRequest]) error {
			return s.SetLinkOwnedJSON(ctx, in.Body.list, in.Body.count)
		})
	handleNoContent(a, op{method: put, path: "/v1/link/health", id: "link-set-health", summary: "Replace the results of all placement health checks", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[healthList]) error {
			return s.SetLinkHealth(ctx, in.Body.Health)
		})
	handleNoContent(a, op{method: put, path: "/v1/link/digests", id: "link-set-digests", summary: "Describe the declaration of a held node", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[api.DeclarationDigests]) error {
			return s.SetLinkDigests(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/link/logs", id: "link-logs", summary: "Send log lines that a reader requested", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[api.LogUpload]) (api.LogReceipt, error) {
			return s.LinkLogs(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/link/owned", id: "link-owned", summary: "Get the stored list of managed resources, to recover lost agent state", actions: anyOf(api.ActLink)},
		func(ctx context.Context, s Session, _ *noInput) (ownedResponse, error) {
			list, err := s.LinkOwnedJSON(ctx)
			if err == nil {
				err = a.reserveResponse(ctx, len(list))
			}
			return ownedResponse{list}, err
		})
}
