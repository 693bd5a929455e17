package doctor

import (
	"context"
	"strings"
	"time"

	"muster.internal/api"
)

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
