package console_test

import (
	"net/url"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim/dev"
)

func TestDialogs(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 161, dev.Config{Machines: 3})
	v := f.signIn(f.URL(), "alice", api.Admin)
	waiting := api.StatusAwaitingApproval
	one, two, three := f.waitForStatus("SIM00001", waiting), f.waitForStatus("SIM00002", waiting), f.waitForStatus("SIM00003", waiting)
	wantRefusal := func(r response, where, message string) {
		t.Helper()
		if got := textOf(r.element(where)); r.succeeded() || !strings.Contains(got, message) {
			t.Fatalf("%s says %q, want %q\n%s", where, got, message, textOf(r.root))
		}
	}

	approve := "/actions/approve-setup?id=" + three.ID
	shown := v.get(approve)
	if text := textOf(shown.root); !strings.Contains(text, "This data will be lost") || !strings.Contains(text, "SIM00003-2: ext4 old-root") {
		t.Errorf("the dialog does not name the data that it destroys:\n%s", text)
	}
	wantRefusal(v.post(approve, shown.form("confirm", "SIM00001")), "help-confirm", "not the serial number")

	invalid := v.post(approve, shown.form("confirm", "SIM00003", "hostname", "not a host", "width", "2"))
	wantRefusal(invalid, "help-hostname", "RFC 1123")
	if form := invalid.form(); form.Get("hostname") != "not a host" || form.Get("width") != "2" || form.Get("confirm") != "SIM00003" {
		t.Errorf("input was lost: %v", form)
	}

	// The operator saw a plan that spares the disk with data, but another one is submitted.
	spared := v.post(approve, shown.form("exclude", "SIM00003-2", "preview", "true"))
	form := spared.form("confirm", "SIM00003")
	form.Del("exclude")
	wantRefusal(v.post(approve, form), "dialog-error", "no longer those that you saw")
	// A dialog for one machine cannot approve another.
	wantRefusal(v.post("/actions/approve-setup?id="+two.ID, shown.form("confirm", "SIM00002")), "dialog-error", "no longer those that you saw")
	if changes := f.changesBy("alice"); len(changes) > 0 {
		t.Fatalf("refused dialogs made changes: %v", changes)
	}

	if r := v.post(approve, spared.form("confirm", "SIM00003")); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	three = f.waitForStatus("SIM00003", api.StatusInService)
	node, err := f.admin.Node(t.Context(), three.NodeID)
	check(t, err)
	if len(node.Disks) != 1 || node.Disks[0].Disk.Serial != "SIM00003-1" {
		t.Errorf("the pool has disks %+v, want only SIM00003-1", node.Disks)
	}

	// A bulk action skips the machines that cannot take it, and says which.
	cordon := "/actions/node-cordon?" + url.Values{"id": {one.ID, three.ID}}.Encode()
	shown = v.get(cordon)
	if text := textOf(shown.element("dialog-details")); !strings.Contains(text, "1 of the 2 selected machines will be skipped") || !strings.Contains(text, "SIM00001: The machine is not in the fleet.") {
		t.Errorf("details: %s", text)
	}
	// It must not reach a machine that the dialog listed as skipped.
	approve = "/actions/approve-setup?id=" + one.ID
	v.post(approve, v.get(approve).form("confirm", "SIM00001"))
	f.waitForStatus("SIM00001", api.StatusInService)
	again := v.post(cordon, shown.form())
	wantRefusal(again, "dialog-error", "no longer those that you saw")
	if r := v.post(cordon, again.form()); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	changes := slices.DeleteFunc(f.changesBy("alice"), func(action string) bool { return action != string(lifecycle.NoProvision) })
	if len(changes) != 2 {
		t.Errorf("%d nodes were cordoned, want 2", len(changes))
	}
	if text := textOf(v.get("/machines/" + three.ID).root); !strings.Contains(text, "Cordoned by alice") {
		t.Errorf("the machine's page does not say who cordoned it: %s", text)
	}

	// Commands use IDs, because a machine can report another's ID as its name.
	for path, want := range map[string]string{
		"/actions/node-resume?id=" + three.ID:          "muster machine uncordon " + three.NodeID,
		"/actions/registration-disable?id=" + three.ID: "muster machine disable " + three.ServerUUID,
		"/actions/disk-explain?id=" + node.Disks[0].ID: "muster disk explain " + node.Disks[0].Disk.Name(),
	} {
		if got := strings.TrimSpace(equivalentCommand(v.get(path))); got != want {
			t.Errorf("%s shows %q, want %q", path, got, want)
		}
	}

	// A preview renews the revision, but must not let old input undo a change made meanwhile.
	const setBudget = "/actions/budget-set"
	typed := v.get(setBudget).form("max_unavailable", "2", "preview", "true")
	check(t, errorOf(f.admin.SetBudget(t.Context(), api.BudgetChange{MinHealthySeconds: new(77)})))
	stale := v.post(setBudget, v.post(setBudget, typed).form())
	wantRefusal(stale, "help-min_healthy_seconds", "changed elsewhere")
	if r := v.post(setBudget, stale.form()); !r.succeeded() {
		t.Errorf("overwriting after the warning: %s", textOf(r.root))
	}
	// Setting a password must not undo a demotion.
	check(t, errorOf(f.admin.CreateOperator(t.Context(), api.CreateOperatorRequest{Name: "bob", Role: api.Admin, Password: testPassword})))
	const setOperator = "/actions/operator-set?name=bob"
	form = v.get(setOperator).form("password", testPassword)
	check(t, errorOf(f.admin.ChangeOperator(t.Context(), "bob", api.OperatorChange{Role: api.Viewer})))
	wantRefusal(v.post(setOperator, form), "help-role", "changed elsewhere")

	const addKey, publicKey = "/actions/policy-ssh-key", "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIIS63ebfnCFJChgQyK0mc3lgdo7s0Z5ItsjMdMX7tH/z ada@laptop"
	wantRefusal(v.post(addKey, v.get(addKey).form("ssh_keys", "ssh-rsa nonsense")), "help-ssh_keys", "not an OpenSSH public key")
	removeKey := "/actions/policy-ssh-key-rm?fingerprint=" + url.QueryEscape("SHA256:ZcVGzXtCQc+D9PAS+sTokuERR4RV7bBm52QfN9do75U")
	for _, step := range []struct {
		path       string
		form, want []string
	}{{addKey, []string{"ssh_keys", publicKey + "\r\n"}, []string{publicKey}}, {removeKey, nil, nil}} {
		r := v.post(step.path, v.get(step.path).form(step.form...))
		if p, err := f.admin.BootPolicy(t.Context()); err != nil || !r.succeeded() || !slices.Equal(p.SSHKeys, step.want) {
			t.Errorf("%s: the policy has the keys %q, %v\n%s", step.path, p.SSHKeys, err, textOf(r.root))
		}
	}

	// Submitting a dialog twice makes its change once.
	const createKey = "/actions/key-create"
	form = v.get(createKey).form("comment", "twice")
	first, second := v.post(createKey, form), v.post(createKey, form)
	keys, err := api.All(t.Context(), f.admin.Keys, api.KeyFilter{Search: "twice"})
	if err != nil || len(keys) != 1 || !first.succeeded() || !second.succeeded() {
		t.Errorf("%d keys were created (%v):\n%s\n%s", len(keys), err, textOf(first.root), textOf(second.root))
	}
}

func TestReasonsAreAudited(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 235, dev.Config{Machines: 1, Auto: true})
	admin, maintainer := f.signIn(f.URL(), "ada", api.Admin), f.signIn(f.URL(), "max", api.Maintainer)
	m := f.waitForStatus("SIM00001", api.StatusInService)
	for _, c := range []struct {
		v            *visitor
		path, reason string
	}{
		{maintainer, "/actions/node-drain?id=" + m.ID, "new fan"},
		{admin, "/actions/module-add", "first try"},
		{admin, "/actions/module-rm?name=web", "not needed"},
	} {
		opened := c.v.get(c.path)
		shown := c.v.post(c.path, opened.form("reason", c.reason, "preview", "true",
			"definition", "module: web\nplace: {replicas: 1}\nresources:\n- service: {name: web}\n"))
		if opened.element("field-force") != nil || !strings.Contains(equivalentCommand(shown), "--reason='"+c.reason+"'") {
			t.Errorf("%s offers an override, or its command has no reason:\n%s", c.path, textOf(shown.root))
		}
		r := c.v.post(c.path, shown.form())
		if found, err := f.admin.Audit(t.Context(), api.AuditFilter{Search: c.reason}); err != nil || len(found.Items) == 0 {
			t.Errorf("%s: the reason was not recorded: %v\n%s", c.path, err, textOf(r.root))
		}
	}
}
