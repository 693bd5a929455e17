package httpapi

import (
	"context"

	"muster.internal/api"
)

type auditQuery struct {
	After   int64  `query:"after" minimum:"0" doc:"Return only entries with a higher sequence number"`
	Subject string `query:"subject" maxLength:"256" doc:"Filter by subject, such as registration/UUID"`
	Limit   int    `query:"limit" minimum:"1" maximum:"1000" doc:"Page size; 1000 by default"`
	Wait    int    `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait if there are no entries yet"`
}

// registerAuditRoutes registers the routes of api.AuditService.
func (a *API) registerAuditRoutes() {
	handleJSON(a, op{method: get, path: "/v1/audit", id: "list-audit", summary: "List audit entries, oldest first", actions: anyOf(api.ActAuditRead), long: true},
		func(ctx context.Context, s Session, in *auditQuery) (list[api.AuditEntry], error) {
			return newList(s.Audit(ctx, api.AuditFilter{After: in.After, Subject: in.Subject, Limit: in.Limit, Wait: secondsToDuration(in.Wait)}))
		})
	handleJSON(a, op{method: get, path: "/v1/audit/verify", id: "verify-audit", summary: "Verify the audit log's hash chain", actions: anyOf(api.ActAuditRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.AuditVerdict, error) {
			return s.VerifyAudit(ctx)
		})
}
