package control

import (
	"context"

	"muster.internal/api"
)

// Audit returns the matching audit entries, waiting up to f.Wait for at least one.
func (s session) Audit(ctx context.Context, f api.AuditFilter) (page api.Page[api.AuditEntry], err error) {
	err = s.watcher.waitUntil(ctx, f.Subject, f.Wait, func() (bool, error) {
		page, err = s.store.Audit(ctx, f)
		return len(page.Items) > 0, err
	})
	return page, err
}

func (s session) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	v, err := s.store.VerifyAudit(ctx)
	if err == nil {
		err = s.checkAuditCheckpoints(ctx, &v)
	}
	return v, err
}
