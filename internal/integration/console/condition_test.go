package console_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

func TestAcknowledgeDialog(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 186, dev.Config{Machines: 1, Auto: true})
	v := f.signIn(f.URL(), "alice", api.Maintainer)
	m := f.waitForStatus("SIM00001", api.StatusInService)
	check(t, os.WriteFile(filepath.Join(f.dir, "memory-faults"), []byte("SIM00001 uncorrected"), 0o600))
	shows := func(page, text string) bool { return strings.Contains(textOf(v.get(page).root), text) }
	const message = "had 1 uncorrectable error"
	tab := "/machines/" + m.ID + "/conditions"
	for _, page := range []string{"/", "/conditions", "/machines/" + m.ID, tab} {
		testbed.WaitFor(t, page+" to show the condition", func() bool { return shows(page, message) })
	}
	if !shows(tab, "Unchecked: no confirmed BMC") {
		t.Error("the tab does not say what was not checked")
	}

	dialog := "/actions/machine-acknowledge?id=" + m.ServerUUID // as the list names it
	if r := v.post(dialog, v.get(dialog).form("reason", "replaced")); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	if shows("/conditions", message) || shows(tab, message) {
		t.Error("the event has not ended")
	}
}

func TestRefusedIdentityLeadsToItsField(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 188, dev.Config{Machines: 1, Auto: true})
	v := f.signIn(f.URL(), "alice", api.Admin)
	m := f.waitForStatus("SIM00001", api.StatusInService)
	check(t, os.WriteFile(filepath.Join(f.dir, "bmcs", "m01.board"), nil, 0o600))
	read := func(name string) string {
		text, err := os.ReadFile(filepath.Join(f.dir, name))
		check(t, err)
		return strings.TrimSpace(string(text))
	}
	certificate, err := f.admin.ProbeBMC(t.Context(), api.ProbeBMCRequest{Address: read("bmcs/m01")})
	check(t, err)
	dialog := "/actions/bmc-confirm?id=" + m.ServerUUID
	form := v.get(dialog).form("address", read("bmcs/m01"), "username", dev.BMCUser, "password", read("bmc.password"),
		"fingerprint", certificate.Fingerprint)
	if r := v.post(dialog, form); r.succeeded() || !strings.Contains(textOf(r.root), "confirm it with this field") {
		t.Fatal(textOf(r.root))
	}
	form.Set("accept_identity", "1/BOARD-SIM00001")
	if r := v.post(dialog, form); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
}
