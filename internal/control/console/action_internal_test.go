package console

import (
	"net/http"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

func requestOf(role api.Role, selector string) *request {
	return &request{console: New(http.NotFoundHandler(), Options{}), operator: api.Operator{Name: "ada", Role: role, Selector: selector}}
}

func TestActionsFitTheirOperations(t *testing.T) {
	for _, a := range allActions() {
		if o := a.Operation; o == nil || a.DryRun && !o.DryRun || a.Reason && !o.AcceptsReason() {
			t.Errorf("%s has no operation, or one without its dry run or reason", a.ID)
		}
	}
}

func TestOperationsDecideWhatIsOffered(t *testing.T) {
	viewer, maintainer, limited := requestOf(api.Viewer, ""), requestOf(api.Maintainer, ""), requestOf(api.Maintainer, "team=a")
	for _, c := range []struct {
		r              *request
		action, denial string
	}{
		{viewer, "audit-verify", ""},
		{viewer, "node-drain", "signed in as a viewer"},
		{maintainer, "rollout-resume", ""},
		{maintainer, "rollout-force", "signed in as a maintainer"},
		{limited, "node-drain", ""},
		{limited, "node-remove", "signed in as a maintainer"},
		{limited, "audit-verify", "limited to team=a"},
		{limited, "boot-explain", ""},
	} {
		if got := c.r.deniedReason(c.r.console.actions[c.action]); !strings.Contains(got, c.denial) || c.denial == "" && got != "" {
			t.Errorf("%s for %+v: got %q, want %q", c.action, c.r.operator, got, c.denial)
		}
	}
	if !viewer.canOpen("/modules") || viewer.canOpen("/machines/a/logs") || !limited.canOpen("/machines/a/logs") || limited.canOpen("/modules") {
		t.Error("pages are offered to the wrong operators")
	}
}

func TestAttentionButtonsIgnoreTheCommand(t *testing.T) {
	placement, module := api.ObjectRef{Kind: api.RefPlacement, ID: "p"}, api.ObjectRef{Kind: api.RefModule, ID: "web"}
	for want, a := range map[string]api.AttentionItem{
		"/actions/approve-machine?id=m": {Kind: api.AttentionAwaitingApproval, Machine: "m", Approval: lifecycle.Approve},
		"/actions/approve-setup?id=m":   {Kind: api.AttentionAwaitingApproval, Machine: "m", Approval: lifecycle.ApproveSetup},
		"":                              {Kind: api.AttentionAwaitingApproval, Machine: "m", Command: "muster machine approve m"},
		"/actions/placement-move?id=p":  {Kind: api.AttentionSpreadLost, Object: placement},
		"/modules/web":                  {Kind: api.AttentionSpreadLost, Object: module},
	} {
		var got string
		for _, b := range attentionItem(requestOf(api.Admin, ""), a).Buttons {
			got += b.Dialog + b.Href
		}
		if got != want {
			t.Errorf("%+v leads to %q, want %q", a, got, want)
		}
	}
}
