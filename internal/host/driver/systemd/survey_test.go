package systemd

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/coreos/go-systemd/v22/dbus"

	"muster.internal/internal/host/agent"
)

func TestConfiguredMountCountsAsAService(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "data.mount"), nil, 0o644); err != nil {
		t.Fatal(err)
	}
	installed, _, err := listServiceFiles([]string{dir})
	if err != nil {
		t.Fatal(err)
	}
	for status, want := range map[dbus.UnitStatus]agent.UnitState{
		{Name: "data.mount", ActiveState: "active", SubState: "mounted"}:      agent.UnitRunning,
		{Name: "data.mount", ActiveState: "inactive", JobType: "start"}:       agent.UnitStarting,
		{Name: "run-netns.mount", ActiveState: "active", SubState: "mounted"}: agent.UnitActive,
	} {
		if got := unitState(status, installed); got != want {
			t.Errorf("%+v: got state %d, want %d", status, got, want)
		}
	}
}
