package doctor

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/clock"
)

// maxServerSkew is the tolerated difference between a replica's clock and the database server's.
const maxServerSkew = 10 * time.Second

// checkServerClocks checks that the time which musterd keeps is plausible and agrees with the system clock. On
// PostgreSQL, it also compares each running replica's clock with the database server's.
func (s *Service) checkServerClocks(ctx context.Context) (api.DoctorCheck, error) {
	doubt, err := s.ClockDoubt(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	var findings []api.DoctorCheck
	if doubt.Exists() {
		findings = append(findings, warningCheck(clock.Advice, "%s", doubt))
	}
	if step := s.Clock.Step(); step != 0 {
		findings = append(findings, warningCheck("correct the system clock, or restart musterd if it is right",
			"this replica's system clock was set, and is %s the time that musterd keeps", api.DescribeClockSkew(step)))
	}
	if !s.Shared() {
		return summarize(findings, okCheck("the system clock agrees with musterd's")), nil
	}
	replicas, err := s.replicas.Replicas(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	for _, r := range replicas {
		offset := (time.Duration(r.ClockOffsetMillis) * time.Millisecond).Round(time.Second)
		if r.Status != api.ReplicaRunning || offset.Abs() <= maxServerSkew {
			continue
		}
		direction := "ahead of"
		if offset < 0 {
			direction = "behind"
		}
		findings = append(findings, warningCheck("synchronize both hosts with NTP, then restart that musterd",
			"the clock of the replica on %s is %s %s the database server's", r.Host, offset.Abs(), direction))
	}
	return summarize(findings, okCheck("the replicas agree with the database server within %s", maxServerSkew)), nil
}

func (s *Service) checkNodeClocks(ctx context.Context) (api.DoctorCheck, error) {
	return s.checkClocksOf(ctx, api.RefNode, "connected nodes")
}

func (s *Service) checkBooterClocks(ctx context.Context) (api.DoctorCheck, error) {
	return s.checkClocksOf(ctx, api.RefBooter, "running booters")
}

// checkClocksOf reports the clock skews that the fleet status lists for nodes or for booters. The
// argument objects, such as "connected nodes", is used in the message if there is no skew.
func (s *Service) checkClocksOf(ctx context.Context, kind api.RefKind, objects string) (api.DoctorCheck, error) {
	snapshot, err := s.status.FleetSnapshot(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	var findings []api.DoctorCheck
	for _, item := range snapshot.Status(api.StatusFilter{All: true}).Attention {
		if item.Kind == api.AttentionClockSkew && item.Object.Kind == kind {
			problem := api.ClockFault(time.Duration(item.ClockSkewSeconds) * time.Second)
			findings = append(findings, warningCheck(api.ClockRemedy, "%s: %s", item.Subject, problem))
		}
	}
	return summarize(findings, okCheck("%s agree with the control plane within a minute", objects)), nil
}
