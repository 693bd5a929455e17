package sim

import (
	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

const bootTarget = "multi-user.target"

// Services describes the services among the node's resources.
func (l *Session) Services() *api.Services {
	if l.node.Profile.ServiceManager != "systemd" {
		return nil
	}
	units := map[string]agent.Unit{bootTarget: {State: agent.UnitActive}}
	var installed []string
	for ref, entry := range l.node.Resources.Entries {
		if ref.Kind() != resource.KindService {
			continue
		}
		var u agent.Unit
		if entry.Running() {
			u.State = agent.UnitRunning
		}
		if entry.State[resource.FieldEnabled] == resource.Yes {
			u.WantedBy = []string{bootTarget}
		}
		units[ref.Key()] = u
		installed = append(installed, ref.Key())
	}
	return new(agent.DescribeServices(units, installed, l.declaredUnits))
}
