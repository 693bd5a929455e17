package api_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
)

// callers lists every kind of caller, and some malformed ones.
var callers = []struct {
	name string
	api.Caller
}{
	{"anonymous", api.Caller{Source: "10.0.0.1"}},
	{"admin", api.Caller{Operator: "ann", Role: api.Admin}},
	{"maintainer", api.Caller{Operator: "max", Role: api.Maintainer}},
	{"viewer", api.Caller{Operator: "vic", Role: api.Viewer}},
	{"full", api.Caller{KeyID: "k", Scope: api.ScopeFull}},
	{"deploy", api.Caller{KeyID: "k", Scope: api.ScopeDeploy}},
	{"claims", api.Caller{KeyID: "k", Scope: api.ScopeClaims}},
	{"metrics", api.Caller{KeyID: "k", Scope: api.ScopeMetrics}},
	{"read_only", api.Caller{KeyID: "k", Scope: api.ScopeReadOnly}},
	{"audit_only", api.Caller{KeyID: "k", Scope: api.ScopeAuditOnly}},
	{"agent", api.Caller{KeyID: "k", Scope: api.ScopeAgent}},
	{"booter", api.Caller{KeyID: "k", Scope: api.ScopeBooter}},
	{"ur_enroll", api.Caller{KeyID: "k", Scope: api.ScopeURenroll}},
	{"join", api.Caller{KeyID: "k", Scope: api.ScopeJoin}},
	{"node", api.Caller{NodeID: "n", KeyID: "k", Scope: api.ScopeAgent}},
	{"expired", api.Caller{NodeID: "n", KeyID: "k", Scope: api.ScopeAgent, Expired: true}},
	{"next key", api.Caller{KeyID: "k", Scope: api.ScopeAgent, Expired: true}},
	{"system", api.SystemCaller},
	{"no role", api.Caller{Operator: "eve"}},
	{"odd role", api.Caller{Operator: "eve", Role: "root"}},
	{"odd scope", api.Caller{KeyID: "k", Scope: "everything"}},
	{"no key", api.Caller{Scope: api.ScopeFull}},
	{"op and key", api.Caller{Operator: "vic", Role: api.Viewer, KeyID: "k", Scope: api.ScopeFull}},
}

// TestGoldenAccess compares the permissions of every caller with a golden file.
func TestGoldenAccess(t *testing.T) {
	actions := api.Actions()
	slices.Sort(actions)
	out := new(bytes.Buffer)
	fmt.Fprintf(out, "%-22s", "")
	for _, c := range callers {
		fmt.Fprintf(out, " %-10s", c.name)
	}
	fmt.Fprintln(out)
	for _, a := range append(actions, "no_such_action") {
		fmt.Fprintf(out, "%-22s", a)
		for _, c := range callers {
			fmt.Fprintf(out, " %-10s", map[bool]string{true: "yes", false: "-"}[c.May(a)])
		}
		fmt.Fprintln(out)
	}
	lines := strings.Split(out.String(), "\n")
	for i := range lines {
		lines[i] = strings.TrimRight(lines[i], " ")
	}
	golden(t, "access.golden", []byte(strings.Join(lines, "\n")))
	t.Logf("%d actions, %d callers", len(actions), len(callers))
}

// TestAccessInvariants checks, independently of the table, what must never be allowed.
func TestAccessInvariants(t *testing.T) {
	adminOnly := []api.Action{api.ActSetupApprove, api.ActEnrollmentChange, api.ActKeyManage, api.ActOperatorManage, api.ActExpunge, api.ActRootPassword, api.ActBooterRemove, api.ActWebhookManage,
		api.ActRegistrationApprove, api.ActBootContent, api.ActIdentityChange, api.ActProviderManage}
	anonymous := []api.Action{api.ActHealth, api.ActLogin, api.ActRegister}
	for _, a := range api.Actions() {
		read := strings.HasSuffix(string(a), "_read") || a == api.ActSetupPlan
		open := slices.Contains(anonymous, a)
		for _, c := range callers {
			may := c.May(a)
			admin := c.Operator != "" && c.Role == api.Admin
			switch {
			case !may && open:
				t.Errorf("%s may not %s, which is open to all callers", c.name, a)
			case !may || open:
			case c.NodeID != "" && !strings.HasPrefix(string(a), "link") && a != api.ActRefresh:
				t.Errorf("%s may %s, which is neither a link action nor its own inventory", c.name, a)
			case c.Expired && a != "link_certificate":
				t.Errorf("%s may %s, which requires an unexpired certificate", c.name, a)
			case c.Operator == "" && c.KeyID == "" || c.Role == "" && c.Scope == "":
				t.Errorf("%s may %s", c.name, a)
			case slices.Contains(adminOnly, a) && !admin:
				t.Errorf("%s may %s, which requires an admin operator", c.name, a)
			case c.Role == api.Viewer && !read && a != api.ActPasswordChange && a != api.ActSession:
				t.Errorf("%s may %s, which is not read-only", c.name, a)
			case c.Role == api.Maintainer && !read && a != api.ActPasswordChange && a != api.ActSession && a != api.ActNodeMaintain && a != api.ActPlacementOperate:
				t.Errorf("%s may %s, which is more than maintenance", c.name, a)
			case c.KeyID != "" && c.Operator == "" && c.Scope == api.ScopeReadOnly && !read:
				t.Errorf("%s may %s, which is not read-only", c.name, a)
			case c.KeyID != "" && c.Operator == "" && c.Scope == api.ScopeAuditOnly && a != api.ActAuditRead:
				t.Errorf("%s may %s, which is not reading the audit log", c.name, a)
			case c.Scope == api.ScopeClaims && a != api.ActClaim, c.Scope == api.ScopeMetrics && a != api.ActMetricsRead,
				c.Scope == api.ScopeJoin && a != api.ActBooterJoin:
				t.Errorf("%s may %s, which is more than its scope names", c.name, a)
			case c.KeyID != "" && c.Operator == "" && c.Scope == api.ScopeURenroll && a != api.ActAnnounce:
				t.Errorf("%s may %s, which is more than announcing", c.name, a)
			}
		}
	}
	for _, c := range callers {
		if c.May("no_such_action") {
			t.Errorf("%s may perform an unknown action", c.name)
		}
	}
}

func TestCallerNames(t *testing.T) {
	for want, c := range map[string]api.Caller{
		"operator:ann": {Operator: "ann", Role: api.Admin},
		"key:k1":       {KeyID: "k1", Scope: api.ScopeFull},
		"node:n1":      {NodeID: "n1", KeyID: "k1", Scope: api.ScopeAgent},
		"anonymous":    {Source: "10.0.0.1"},
		"system":       api.SystemCaller,
	} {
		if got := c.String(); got != want {
			t.Errorf("%+v.String() = %q, want %q", c, got, want)
		}
	}
}
