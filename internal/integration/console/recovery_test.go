package console_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
)

func TestClockDialogConfirmsTheTimeThatItShowed(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 247, dev.Config{})
	admin := f.signIn(f.URL(), "alice", api.Admin)
	const path = "/actions/clock-confirm"
	other := time.Now().UTC().AddDate(-1, 0, 0).Format(time.DateTime)
	refused := admin.post(path, admin.get(path).form("shown-time", other))
	if refused.succeeded() || !strings.Contains(textOf(refused.root), "Cannot confirm that it is "+other) {
		t.Errorf("confirming another replica's time:\n%s", textOf(refused.root))
	}
	if r := admin.post(path, admin.get(path).form()); !r.succeeded() {
		t.Error(textOf(r.root))
	}
}
