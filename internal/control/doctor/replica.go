package doctor

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/images"
	"muster.internal/internal/domain/status"
)

func (s *Service) checkReplicas(ctx context.Context) (api.DoctorCheck, error) {
	all, err := s.replicas.Replicas(ctx)
	if err != nil {
		return api.DoctorCheck{}, err
	}
	var findings []api.DoctorCheck
	running := 0
	for _, r := range all {
		switch r.Status {
		case api.ReplicaSilent:
			findings = append(findings, warningCheck("check musterd on that host, and its connection to the database",
				"the replica on %s has not reported since %s UTC", r.Host, r.LastSeen.Format(time.DateTime)))
		case api.ReplicaRunning:
			running++
			if r.Version != api.Build {
				findings = append(findings, warningCheck("upgrade all replicas to the same version",
					"the replica on %s runs %s, and this one %s", r.Host, r.Version, api.Build))
			}
		}
	}
	if running > 1 && !s.Blobs.Shared {
		findings = append(findings, warningCheck(images.ShareBlobsAdvice, "this replica keeps images in its own directory"))
	}
	return summarize(findings, okCheck("%d running", running)), nil
}

func (s *Service) checkLag(context.Context) (api.DoctorCheck, error) {
	if delay := status.DescribeLag(s.Presence.Lag.Current(s.Now())); delay != "" {
		return warningCheck("give musterd and its database more CPU time or a faster disk", "the control plane is %s", delay), nil
	}
	return okCheck("the control plane keeps up with its agents and with planning"), nil
}
