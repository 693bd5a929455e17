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
	watched := "" // the subject whose changes end the wait; "" stands for any subject
	if len(q.Subjects) == 1 {
		watched = q.Subjects[0]
	}
	err = s.Watcher.WaitUntil(ctx, watched, f.Wait, func() (_ bool, err error) {
		if f.Archived {
			page, err = s.auditWithArchives(ctx, f, q)
		} else {
			var found db.AuditPage
			found, err = s.SearchAudit(ctx, q, f.Paging, f.NewestFirst)
			page = found.Page
			if !f.NewestFirst {
				f.After = found.End // the next attempt continues where this search ended
			}
		}
		return len(page.Items) > 0 || page.Next != "", err
	})
	if err != nil {
		return page, err
	}
	if f.WithNames {
		err = s.addNames(ctx, page.Items)
	}
	return page, err
}

// VerifyAudit verifies the hash chain of the whole audit log, including its archives, and checks that
// the log still has the entries of its signed checkpoints.
func (s *Service) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	v, err := s.verifyAudit(ctx)
	if err != nil {
		return v, err
	}
	err = s.checkAuditCheckpoints(ctx, &v)
	return v, err
}

// AuditCheckpoint returns a signed checkpoint of the audit log, and the key that verifies it.
func (s *Service) AuditCheckpoint(ctx context.Context) (api.AuditCheckpoint, error) {
	signed, err := s.History.Checkpoint(ctx)
	if p, ok := errors.AsType[*api.Problem](err); ok && p.Type == api.TypeRecovery {
		// Recovery mode lasts until an admin ends it, so report a conflict, which clients do not retry.
		err = api.Problemf(api.CodeConflict, "cannot sign a checkpoint: %s", p.Detail)
	}
	return api.AuditCheckpoint{Checkpoint: signed, PublicKey: s.Signer.PublicKey()}, err
}

// checkAuditCheckpoints marks the verification result v as failed if the audit log lacks an entry that a
// signed checkpoint names, unless an admin has accepted the loss by ending recovery mode.
func (s *Service) checkAuditCheckpoints(ctx context.Context, v *api.AuditVerdict) error {
	if _, err := s.History.Current(ctx); err != nil {
		return err
	}
	r, err := s.recovery.LatestRecovery(ctx)
	if err != nil {
		return err
	}
	if v.OK && r.Active && r.LostSeq > 0 {
		v.OK, v.BrokenAt = false, min(r.LostSeq, r.RestoredSeq+1)
		v.Reason = fmt.Sprintf("the log lacks entry %d of a signed checkpoint, so it was truncated, rewritten or restored; "+
			"see muster admin recovery show", r.LostSeq)
	}
	return nil
}
