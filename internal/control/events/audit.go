package events

import (
	"context"
	"errors"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// Audit returns the matching audit entries, waiting up to f.Wait for at least one.
func (s *Service) Audit(ctx context.Context, f api.AuditFilter) (page api.Page[api.AuditEntry], _ error) {
	q, err := s.resolveAuditFilter(ctx, f)
	if err != nil {
		return page, err
	}
	watched := ""
	if len(q.Subjects) == 1 {
		watched = q.Subjects[0]
	}
	err = s.Watcher.WaitUntil(ctx, watched, f.Wait, func() (_ bool, err error) {
		if f.Archived {
			page, err = s.auditWithArchives(ctx, f, q)
		} else {
			var found db.AuditPage
			found, err = s.SearchAudit(ctx, q, f.Paging, f.NewestFirst)
			if page = found.Page; !f.NewestFirst {
				f.After = found.End // do not examine the same entries after each change
			}
		}
		return len(page.Items) > 0 || page.Next != "", err
	})
	if err == nil && f.WithNames {
		err = s.addNames(ctx, page.Items)
	}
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
