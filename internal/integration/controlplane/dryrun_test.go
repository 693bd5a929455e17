package controlplane_test

import (
	"errors"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

func TestDryRunValidatesAndChangesNothing(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		dry, before := api.WithDryRun(p.Context()), p.AuditHead()
		if _, err := p.Admin.TransitionNode(dry, h.Node, lifecycle.Quiesce); !errors.Is(err, api.ErrDryRun) {
			p.Errorf("a valid dry run returned %v", err)
		}
		_, err := p.Admin.SendCommand(dry, h.Node, api.CommandRekey)
		p.WantProblem(err, api.CodeConflict) // the agent has never connected
		_, err = p.Admin.RotateCA(dry)
		p.WantProblem(err, api.CodeInvalid) // the operation has no dry run
		if d, err := p.Admin.Node(dry, h.Node); err != nil || d.Policy != api.PolicyInService || p.AuditHead() != before {
			p.Errorf("a dry run changed something: policy %s, %v", d.Policy, err)
		}
	})
}
