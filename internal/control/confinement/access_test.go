package confinement_test

import (
	"context"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed"
)

const password = "a long enough password"

func newOperator(p *Server, name string, role api.Role, selector string) *client.Client {
	p.OK(ErrorOf(p.Admin.CreateOperator(p.Context(), api.CreateOperatorRequest{Name: name, Role: role, Selector: selector, Password: password})))
	return login(p, name)
}

func login(p *Server, name string) *client.Client {
	return p.Anonymous.WithToken(must(p.Anonymous.Login(p.Context(), api.Login{Name: name, Password: password})).Token)
}

func setTeam(p *Server, node, team string) {
	p.OK(ErrorOf(p.Admin.LabelNode(p.Context(), node, api.LabelChange{Set: map[string]string{"team": team}})))
}

// TestMaintainerOnlyMaintains tries what the routes of a maintainer can do besides maintenance.
func TestMaintainerOnlyMaintains(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx, h := p.Context(), NewLogAgent(p)
	c := newOperator(p, "max", api.Maintainer, "")
	refused := func(_ any, err error) { p.Helper(); p.WantProblem(err, api.CodeForbidden) }
	p.OK(p.Booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", Address: "10.77.0.2"}))
	p.OK(ErrorOf(p.Admin.SetPlanning(ctx, api.PlanningChange{Reason: "rollouts stay as they are"})))

	refused(c.DrainNode(ctx, h.Node, api.Override{Force: true, Reason: "now"}))
	refused(c.TransitionNode(ctx, h.Node, lifecycle.GracefulRemove))
	refused(c.RebootNodes(ctx, api.RebootRequest{NodeIDs: []string{h.Node}, Image: "linux-1"}))

	reboot := must(c.RebootNodes(ctx, api.RebootRequest{NodeIDs: []string{h.Node}}))
	must(c.PauseRollout(ctx, reboot.ID, api.RolloutRequest{}))
	refused(c.ResumeRollout(ctx, reboot.ID, api.ResumeRolloutRequest{Force: true, Reason: "now"}))
	must(c.ResumeRollout(ctx, reboot.ID, api.ResumeRolloutRequest{}))
	must(c.UndoRollout(ctx, reboot.ID, api.RolloutRequest{}))

	upgrade := must(p.Admin.RebootNodes(ctx, api.RebootRequest{NodeIDs: []string{h.Node}, Image: "linux-1"}))
	refused(c.PauseRollout(ctx, upgrade.ID, api.RolloutRequest{}))
	refused(c.UndoRollout(ctx, upgrade.ID, api.RolloutRequest{}))

	must(p.Admin.AddClaim(ctx, api.CreateClaimRequest{NodeID: h.Node, Holder: "holds up the removal"}))
	must(p.Admin.TransitionNode(ctx, h.Node, lifecycle.GracefulRemove))
	refused(c.TransitionNode(ctx, h.Node, lifecycle.Resume))
	if n := must(c.Node(ctx, h.Node)); n.Policy != api.PolicyGracefulRemove || n.ForceReason != "" {
		t.Errorf("the node is %+v", n.Node)
	}
}

func TestStreamsEndWithTheAccess(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, cancel := context.WithTimeout(p.Context(), testbed.Patience)
		defer cancel()
		h := NewLogAgent(p)
		setTeam(p, h.Node, "a")
		c := newOperator(p, "lim", api.Maintainer, "team=a")
		if entries := MustList(p, c.Audit); len(entries) == 0 || len(MustList(p, c.Disks)) == 0 || len(MustList(p, c.Registrations)) != 1 {
			p.Error("the lists lack the caller's objects")
		}

		// follow calls change once the stream is open, and returns the error that ends it.
		follow := func(change func()) error {
			return c.Events(ctx, api.EventQuery{After: api.FromNow}, func(e api.FeedEvent) error {
				if change != nil {
					change()
				} else if strings.Contains(string(e.Detail), "their-team") {
					p.Errorf("the stream continued with %s", e.Detail)
				}
				change = nil
				return nil
			})
		}
		log := h.OpenLog(p, c)
		p.WantProblem(follow(func() { setTeam(p, h.Node, "their-team") }), api.CodeUnavailable)
		h.MustUpload(p, api.LogUpload{ID: log.Request.ID, Seq: 2, LogBatch: api.LogBatch{Lines: []api.LogLine{{Message: "secret"}}}})
		select {
		case b := <-log.Batches:
			p.Errorf("the log continued with %+v", b)
		case err := <-log.Result:
			p.WantProblem(err, api.CodeUnavailable)
		}
		p.WantProblem(ErrorOf(c.Node(ctx, h.Node)), api.CodeNotFound)
		if len(MustList(p, c.Audit))+len(MustList(p, c.Nodes)) > 0 {
			p.Error("the lists still have the node")
		}

		p.WantProblem(follow(func() {
			must(p.Admin.ChangeOperator(ctx, "lim", api.OperatorChange{Selector: new("team=b")}))
		}), api.CodeUnavailable)
	})
}

func TestRestoreWidensNoLimit(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx, h := p.Context(), NewLogAgent(p)
	setTeam(p, h.Node, "a")
	changes := map[string]api.OperatorChange{
		"demoted":  {Role: api.Maintainer, Selector: new("team=c")},
		"widened":  {Role: api.Viewer, Selector: new("")},
		"promoted": {Role: api.Maintainer, Selector: new("team=c")},
	}
	newOperator(p, "demoted", api.Admin, "")
	newOperator(p, "widened", api.Maintainer, "team=a")
	newOperator(p, "promoted", api.Viewer, "")
	var restore func()
	p.WhileStopped(func() { restore = p.CopyDatabase() })
	for name, c := range changes {
		must(p.Admin.ChangeOperator(ctx, name, c))
	}
	setTeam(p, h.Node, "b")

	for range 2 { // the second restore loses what the first one repeated
		p.WhileStopped(restore)
		p.OK(p.Admin.ResumeFromRecovery(ctx))
		for name, want := range map[string]string{"demoted": "maintainer team=c", "widened": "viewer team=a", "promoted": "viewer team=c"} {
			if o := must(login(p, name).CurrentOperator(ctx)); string(o.Role)+" "+o.Selector != want {
				t.Errorf("%s is %+v, want %s", name, o, want)
			}
		}
		p.WantProblem(ErrorOf(login(p, "widened").Node(ctx, h.Node)), api.CodeNotFound)
	}
	must(p.Admin.LabelNode(ctx, h.Node, api.LabelChange{Set: map[string]string{"rack": "r1"}}))
	p.WantProblem(ErrorOf(login(p, "widened").Node(ctx, h.Node)), api.CodeNotFound)
	setTeam(p, h.Node, "a")
	must(login(p, "widened").Node(ctx, h.Node))
}
