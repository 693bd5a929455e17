package control

import (
	"context"
	"errors"

	"muster.internal/api"
)

// Audit returns the matching audit entries, waiting up to f.Wait for at least one.
func (s session) Audit(ctx context.Context, f api.AuditFilter) (page api.Page[api.AuditEntry], err error) {
	if f, err = s.resolveAuditFilter(ctx, f); err != nil {
		return page, err
	}
	list := s.store.Audit
	if f.Archived {
		list = s.auditWithArchives
	}
	err = s.watcher.waitUntil(ctx, f.Subject, f.Wait, func() (bool, error) {
		page, err = list(ctx, f)
		return len(page.Items) > 0 || page.Next != "", err
	})
	return page, err
}

func (s session) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	v, err := s.verifyAudit(ctx)
	if err == nil {
		err = s.checkAuditCheckpoints(ctx, &v)
	}
	return v, err
}

func (s session) AuditCheckpoint(ctx context.Context) (api.AuditCheckpoint, error) {
	signed, err := s.Checkpoint(ctx)
	if p, ok := errors.AsType[*api.Problem](err); ok && p.Type == api.TypeRecovery { // retrying would not help
		err = api.Problemf(api.CodeConflict, "cannot sign a checkpoint: %s", p.Detail)
	}
	return api.AuditCheckpoint{Checkpoint: signed, PublicKey: s.store.Signer.PublicKey()}, err
}
