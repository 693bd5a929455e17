package events

import (
	"context"
	"errors"
	"fmt"

	"muster.internal/api"
)

// Audit returns the matching audit entries, waiting up to f.Wait for at least one.
func (s *Service) Audit(ctx context.Context, f api.AuditFilter) (page api.Page[api.AuditEntry], err error) {
	if f, err = s.resolveAuditFilter(ctx, f); err != nil {
		return page, err
	}
	list := s.Store.Audit
	if f.Archived {
		list = s.auditWithArchives
	}
	err = s.Watcher.WaitUntil(ctx, f.Subject, f.Wait, func() (bool, error) {
		page, err = list(ctx, f)
		return len(page.Items) > 0 || page.Next != "", err
	})
	return page, err
}

func (s *Service) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	v, err := s.verifyAudit(ctx)
	if err == nil {
		err = s.checkAuditCheckpoints(ctx, &v)
	}
	return v, err
}

func (s *Service) AuditCheckpoint(ctx context.Context) (api.AuditCheckpoint, error) {
	signed, err := s.History.Checkpoint(ctx)
	if p, ok := errors.AsType[*api.Problem](err); ok && p.Type == api.TypeRecovery { // retrying would not help
		err = api.Problemf(api.CodeConflict, "cannot sign a checkpoint: %s", p.Detail)
	}
	return api.AuditCheckpoint{Checkpoint: signed, PublicKey: s.Signer.PublicKey()}, err
}

// checkAuditCheckpoints fails a verdict if the audit log lacks a signed checkpoint, and no admin
// has accepted that.
func (s *Service) checkAuditCheckpoints(ctx context.Context, v *api.AuditVerdict) error {
	if _, err := s.History.Current(ctx); err != nil {
		return err
	}
	r, err := s.recovery.LatestRecovery(ctx)
	if err == nil && v.OK && r.Active && r.LostSeq > 0 {
		v.OK, v.BrokenAt = false, min(r.LostSeq, r.RestoredSeq+1)
		v.Reason = fmt.Sprintf("the log lacks entry %d of a signed checkpoint, so it was truncated, rewritten or restored; see muster admin recovery show", r.LostSeq)
	}
	return err
}
