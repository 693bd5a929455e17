package console_test

import (
	"net/url"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

func TestDialogsShowTheImpact(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 223, dev.Config{Machines: 2, Auto: true})
	v := f.signIn(f.URL(), "alice", api.Admin)
	inService := api.StatusInService
	one, two := f.waitForStatus("SIM00001", inService), f.waitForStatus("SIM00002", inService)
	wiki, err := module.ParseDraft("test", []byte("module: wiki\nplace: {pinned: ["+one.NodeID+"]}\n"+
		"resources: [{container: {name: wiki, image: wiki, mounts: [{source: store, target: /wiki}]}}]"))
	check(t, err)
	check(t, errorOf(f.admin.AddModule(t.Context(), api.AddModuleRequest{Module: wiki})))
	expunge := "/actions/node-expunge?id=" + one.ID
	testbed.WaitFor(t, "the last copy", func() bool { return strings.Contains(textOf(v.get(expunge).root), "LAST COPY") })

	both := url.Values{"id": {one.ID, two.ID}}.Encode()
	for path, want := range map[string]string{
		"/actions/node-drain?" + both:                "can boot again",
		"/actions/node-reboot?" + both:               "Stops on",
		"/actions/node-force-reboot?id=" + one.ID:    "Stops on",
		"/actions/node-remove?id=" + one.ID:          "Waits on",
		"/actions/node-retire?id=" + one.ID:          "Waits on",
		"/actions/registration-disable?id=" + one.ID: "Unmanaged on",
		"/actions/module-rm?name=wiki":               "Removed from",
		expunge:                                      "alive and connected",
	} {
		if got := textOf(v.get(path).element("dialog-preview")); !strings.Contains(got, want) {
			t.Errorf("the preview of %s lacks %q:\n%s", path, want, got)
		}
	}

	confirmFirstBMC(t, f, v, one.ID)
	if got := textOf(v.get(expunge).element("dialog-preview")); !strings.Contains(got, "its BMC cuts the power") {
		t.Errorf("the preview of an expunge does not say that it cuts the power:\n%s", got)
	}

	// A request that would be refused has no impact.
	powerOff := "/actions/power-off?id=" + one.ID
	for _, path := range []string{powerOff, "/actions/factory-reset?id=" + one.ID} {
		if refused := v.get(path); textOf(refused.element("dialog-blocked")) == "" || strings.Contains(textOf(refused.root), "Copies left") {
			t.Errorf("%s shows more than a refusal:\n%s", path, textOf(refused.root))
		}
	}
	if got := textOf(v.post(powerOff, v.get(powerOff).form("force", "on", "preview", "1")).root); !strings.Contains(got, "Stops on") {
		t.Errorf("the preview of a forced power cut lacks its impact:\n%s", got)
	}

	shown := v.get(expunge)
	if r := v.post(expunge, shown.form("reason", "test", "confirm", "SIM00001", "accept-impact", "wiki")); r.succeeded() {
		t.Fatal("the last copy was given up without the module's name")
	}
	if r := v.post(expunge, fillIn(shown)); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
}
