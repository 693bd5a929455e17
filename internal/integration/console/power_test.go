package console_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// confirmFirstBMC confirms the BMC of the first simulated machine.
func confirmFirstBMC(t *testing.T, f *fleet, v *visitor, machineID string) {
	t.Helper()
	_, address := f.BMC(1)
	password, err := os.ReadFile(f.BMCPasswordFile())
	check(t, err)

	confirm := "/actions/bmc-confirm?id=" + machineID
	fields := []string{"address", address, "username", dev.BMCUser, "password", strings.TrimSpace(string(password))}
	probed := v.post(confirm, v.get(confirm).form(fields...))
	fingerprint := regexp.MustCompile(`[0-9a-f]{64}`).FindString(textOf(probed.element("help-fingerprint")))
	if probed.succeeded() || fingerprint == "" {
		t.Fatalf("the certificate was not shown first:\n%s", textOf(probed.root))
	}
	if r := v.post(confirm, probed.form(append(fields, "fingerprint", fingerprint)...)); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
}

func TestPowerDialogs(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 179, dev.Config{Machines: 1})
	v := f.signIn(f.URL(), "alice", api.Admin)
	m := f.waitForStatus("SIM00001", api.StatusAwaitingApproval)
	confirmFirstBMC(t, f, v, m.ID)

	off := "/actions/power-off?id=" + m.ServerUUID // as the list's selection names it
	if r := v.post(off, v.get(off).form()); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	for _, page := range []string{"/power", "/machines/" + m.ServerUUID + "/power"} {
		testbed.WaitFor(t, page+" to show the result", func() bool { return strings.Contains(textOf(v.get(page).root), "Off: succeeded") })
	}
}

func TestPageOfNodeThatIsOff(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 194, dev.Config{Machines: 1})
	v, m := f.signIn(f.URL(), "alice", api.Admin), f.setUp(1)
	confirmFirstBMC(t, f, v, m.ID)
	check(t, errorOf(f.admin.RequestPower(t.Context(), api.PowerRequest{
		Action: api.PowerActionOff, Machines: []string{m.ServerUUID}, Force: true, Reason: "test",
	})))

	heading := regexp.MustCompile(`(?s)Disconnected\s*powered off.*Power on.*Drain`) // Drain is in the menu
	testbed.WaitFor(t, "the page to show that the node is off", func() bool {
		return heading.MatchString(textOf(v.get("/machines/" + m.ID).element("heading")))
	})
	choices := regexp.MustCompile(`(?s)What you can do.*Power on: .*Wait: .*Expunge, .*Replace, `)
	if text := textOf(v.get("/machines/" + m.ID).root); !choices.MatchString(text) {
		t.Errorf("the page lacks the choices, or their order:\n%s", text)
	}

	disk := "/disks/" + m.Serial + "-1"
	for _, page := range []string{"/disks", disk} {
		testbed.WaitFor(t, page+" to show that the disk's state is unknown", func() bool {
			return strings.Contains(textOf(v.get(page).root), "its node is disconnected")
		})
	}
	base := "/machines/" + m.ID
	for _, page := range []string{disk, base + "/conditions", base + "/hardware", base + "/disks", base + "/configuration"} {
		r := v.get(page)
		_, isStale := attribute(r.element("heading"), "data-stale")
		if !isStale || !strings.Contains(r.body, "may no longer be true") {
			t.Errorf("%s shows the last report as current:\n%s", page, textOf(r.root))
		}
	}
}
