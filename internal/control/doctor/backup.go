package doctor

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/clock"
)

// maxBackupAge allows a daily backup to be missed once.
const maxBackupAge = 2 * day

func (s *Service) checkBackup(ctx context.Context) (api.DoctorCheck, error) {
	at, err := s.LastBackup(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	const next = "run musterd backup on the control plane's host every day"
	switch age := max(s.Now().Sub(at), 0); {
	case at.IsZero():
		return warningCheck(next, "no backup is recorded"), nil
	case clock.IsFuture(at, s.Now()):
		return warningCheck(next, "the age of the last backup is unknown, because it is dated in the future"), nil
	case age > maxBackupAge:
		return warningCheck(next, "the last backup is %s old", formatSpan(age)), nil
	default:
		return okCheck("the last backup is %s old", formatSpan(age)), nil
	}
}

func (s *Service) checkRecovery(ctx context.Context) (api.DoctorCheck, error) {
	r, err := s.recovery.LatestRecovery(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	const next = "review the differences with muster admin recovery show"
	if r.Active {
		return failedCheck(next, "in recovery mode since %s UTC: the database went back in time, and machines are not served",
			r.Since.UTC().Format(time.DateTime)), nil
	}
	held, _, err := s.delivery.CountHolds(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	if held > 0 {
		return warningCheck(next, "%s held since the database went back in time", api.Count(held, "node is", "nodes are")), nil
	}
	return okCheck("not in recovery mode"), nil
}
