package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Limits of what a host says, in bytes: of each resource that a declaration can
// have, some hundreds.
const (
	mirrorLimit  = 32 << 20
	profileLimit = 1 << 20
)

type healthList struct {
	Health []api.PlacementHealth `json:"health" nullable:"false"`
}

type ownedList struct {
	Owned []resource.Owned `json:"owned" nullable:"false"`
}

// registerLinkRoutes registers the routes that an agent calls with its node certificate.
func (a *API) registerLinkRoutes() {
	add(a, op{method: post, path: "/v1/link/certificate", id: "link-certificate", summary: "Have a host's key signed, or its certificate renewed", acts: may(api.ActLinkCertificate), limit: loginLimit},
		func(ctx context.Context, s Session, in *body[api.CertificateRequest]) (api.Certificate, error) {
			return s.LinkCertificate(ctx, in.Body)
		})
	add(a, op{method: post, path: "/v1/link/next", id: "link-next", summary: "Wait for what is new for this node", acts: may(api.ActLink), long: true, lenient: true, limit: loginLimit},
		func(ctx context.Context, s Session, in *body[api.LinkPoll]) (api.LinkResponse, error) {
			return s.LinkNext(ctx, in.Body)
		})
	add(a, op{method: post, path: "/v1/link/key", id: "link-key", summary: "Have the next agent key, when asked to rekey", acts: may(api.ActLink)},
		func(ctx context.Context, s Session, _ *nothing) (api.LinkKey, error) { return s.LinkKey(ctx) })
	do(a, op{method: post, path: "/v1/link/report", id: "link-report", summary: "Report how an apply went", acts: may(api.ActLink), lenient: true, limit: mirrorLimit},
		func(ctx context.Context, s Session, in *body[resource.Report]) error {
			return s.LinkReport(ctx, in.Body)
		})
	do(a, op{method: put, path: "/v1/link/profile", id: "link-profile", summary: "Say what the machine is", acts: may(api.ActLink), lenient: true, limit: profileLimit},
		func(ctx context.Context, s Session, in *body[api.Profile]) error {
			return s.LinkProfile(ctx, in.Body)
		})
	do(a, op{method: put, path: "/v1/link/hardware", id: "link-hardware", summary: "Say what the machine is made of", acts: may(api.ActLink), lenient: true, limit: profileLimit},
		func(ctx context.Context, s Session, in *body[api.Hardware]) error {
			return s.LinkHardware(ctx, in.Body)
		})
	do(a, op{method: put, path: "/v1/link/owned", id: "link-set-owned", summary: "Mirror what the host answers for, whole", acts: may(api.ActLink), lenient: true, limit: mirrorLimit},
		func(ctx context.Context, s Session, in *body[ownedList]) error {
			return s.SetLinkOwned(ctx, in.Body.Owned)
		})
	do(a, op{method: put, path: "/v1/link/health", id: "link-set-health", summary: "Say what the host sees of the placements that it checks, whole", acts: may(api.ActLink), lenient: true, limit: profileLimit},
		func(ctx context.Context, s Session, in *body[healthList]) error {
			return s.SetLinkHealth(ctx, in.Body.Health)
		})
	add(a, op{method: get, path: "/v1/link/owned", id: "link-owned", summary: "Give the mirror back to a host that lost its store", acts: may(api.ActLink)},
		func(ctx context.Context, s Session, _ *nothing) (ownedList, error) {
			owned, err := s.LinkOwned(ctx)
			return ownedList{owned}, err
		})
}
