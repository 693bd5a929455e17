package httpapi

import (
	"context"

	"muster.internal/api"
)

type auditQuery struct {
	api.AuditFilter
	WaitSeconds int `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait if there are no entries yet"`
}

// registerAuditRoutes registers the routes of api.AuditService.
func (a *API) registerAuditRoutes() {
	handleList(a, op{method: get, path: "/v1/audit", id: "list-audit", summary: "List audit entries, oldest first by default", actions: anyOf(api.ActAuditRead), long: true},
		func(s Session, ctx context.Context, in auditQuery) (api.Page[api.AuditEntry], error) {
			in.Wait = secondsToDuration(in.WaitSeconds)
			return s.Audit(ctx, in.AuditFilter)
		})
	handleJSON(a, op{method: get, path: "/v1/audit/verify", id: "verify-audit", summary: "Verify the audit log's hash chain, including its archives", actions: anyOf(api.ActAuditRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.AuditVerdict, error) {
			return s.VerifyAudit(ctx)
		})
	handleJSON(a, op{method: get, path: "/v1/audit/checkpoint", id: "get-audit-checkpoint", summary: "Get a signed checkpoint of the audit log, and the public key", actions: anyOf(api.ActAuditRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.AuditCheckpoint, error) {
			return s.AuditCheckpoint(ctx)
		})
}
