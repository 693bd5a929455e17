package sim

import (
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

const bootTarget = "multi-user.target"

// sendServices reports the services among the node's resources, unless the control plane has
// already stored the same report.
func (l *Session) sendServices() error {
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
	s := agent.DescribeServices(units, installed, l.declaredUnits)
	s.BootID = l.Moment().Boot
	return l.upload(CallServices, s)
}
