package control_test

import (
	"errors"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

func TestDryRunValidatesAndChangesNothing(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		dry, before := api.WithDryRun(p.Context()), p.auditHead()
		if _, err := p.admin.TransitionNode(dry, h.node, lifecycle.Quiesce); !errors.Is(err, api.ErrDryRun) {
			p.Errorf("a valid dry run returned %v", err)
		}
		_, err := p.admin.SendCommand(dry, h.node, api.CommandRekey)
		p.wantProblem(err, api.CodeConflict) // the agent has never connected
		_, err = p.admin.AcknowledgeForeign(dry, h.node)
		p.wantProblem(err, api.CodeInvalid) // the operation has no dry run
		if d, err := p.admin.Node(dry, h.node); err != nil || d.Policy != api.PolicyInService || p.auditHead() != before {
			p.Errorf("a dry run changed something: policy %s, %v", d.Policy, err)
		}
	})
}
