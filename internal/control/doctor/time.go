package doctor

import (
	"context"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/status"
)

func (s *Service) checkLag(context.Context) (api.DoctorCheck, error) {
	if delay := status.DescribeLag(s.Presence.Lag.Current(s.Now())); delay != "" {
		return warningCheck("give musterd and its database more CPU time or a faster disk", "the control plane is %s", delay), nil
	}
	return okCheck("the control plane keeps up with its agents and with planning"), nil
}

func (s *Service) checkCertificates(context.Context) (api.DoctorCheck, error) {
	now := s.Clock.Latest() // the later of musterd's time and the system's, since either may be right
	var findings []api.DoctorCheck
	var lifetimes []string
	check := func(name string, expiry time.Time, notice time.Duration, next string) {
		switch left := expiry.Sub(now); {
		case left <= 0:
			findings = append(findings, failedCheck(next, "the %s certificate expired on %s", name, expiry.UTC().Format(time.DateOnly)))
		case left < notice:
			findings = append(findings, warningCheck(next, "the %s certificate expires in %s", name, formatSpan(left)))
		default:
			lifetimes = append(lifetimes, name+" "+formatSpan(left))
		}
	}
	ca, server := s.Authority.Expiry()
	// The warning for the CA comes early, because a rotation ends only after every node has connected.
	check("CA", ca, 180*day, "replace it with muster admin ca rotate")
	check("server", server, 30*day, "musterd cannot renew it without the CA's key; finish the rotation with muster admin ca retire")
	if s.SiteCert != nil {
		check("site", s.SiteCert.Leaf().NotAfter, 14*day, "renew the files of --tls-cert and --tls-key")
	}
	return summarize(findings, okCheck("time left: %s", strings.Join(lifetimes, ", "))), nil
}

// nodeCertificateNotice is how long before its expiry a node's certificate causes a warning. A working
// agent renews its certificate about a week before that.
const nodeCertificateNotice = 7 * day

func (s *Service) checkNodeCertificates(ctx context.Context) (api.DoctorCheck, error) {
	now := s.Now()
	// Find the certificates that were issued so long ago that they expire within the notice period.
	nodes, err := s.delivery.FindOldCertificates(ctx, now.Add(nodeCertificateNotice-api.CertificateTTL))
	if err != nil {
		return api.DoctorCheck{}, err
	}
	var findings []api.DoctorCheck
	for _, n := range nodes {
		const next = "an agent renews its certificate when it connects, even an expired one; if it is connected, check its clock and its log"
		if left := n.IssuedAt.Add(api.CertificateTTL).Sub(now); left > 0 {
			findings = append(findings, warningCheck(next, "that of node %s expires in %s", n.NodeID, formatSpan(left)))
		} else {
			findings = append(findings, warningCheck(next, "that of node %s has expired", n.NodeID))
		}
	}
	return summarize(findings, okCheck("none expires within %s", formatSpan(nodeCertificateNotice))), nil
}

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
