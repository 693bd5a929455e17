package delivery

import (
	"context"

	"muster.internal/internal/control/db"
)

var agentVersionsQuery = db.Define("links/versions", `
SELECT l.version, l.capability, count(*) FROM node_links l JOIN nodes n ON n.node_id = l.node_id
WHERE n.state <> 'decommissioned' AND n.policy <> 'expunged' GROUP BY l.version, l.capability`)

// An AgentVersion counts the nodes that last reported one version of the agent.
type AgentVersion struct {
	Version           string
	Capability, Nodes int
}

// CountAgentVersions returns the agent versions of the nodes that have not been removed.
func (s *Service) CountAgentVersions(ctx context.Context) ([]AgentVersion, error) {
	return db.Load(ctx, s.Read, "counting agent versions", func(r *db.ReadTx) ([]AgentVersion, error) {
		return db.Collect(r, agentVersionsQuery, nil, func(scan func(...any) error) (v AgentVersion, err error) {
			err = scan(&v.Version, &v.Capability, &v.Nodes)
			return v, err
		})
	})
}
