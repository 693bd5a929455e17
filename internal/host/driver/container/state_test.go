package container

import (
	"testing"

	"github.com/moby/moby/api/types/container"
)

func TestContainerState(t *testing.T) {
	i := &containerInfo{container.InspectResponse{ID: "c1", State: &container.State{}}}
	i.State.Running, i.State.StartedAt = true, "10:00"
	before := containerState("web", i)
	i.State.StartedAt = "10:01"
	if after := containerState("web", i); before.Problem != "" || after.Instance == before.Instance {
		t.Errorf("before a restart %+v, after it %+v", before, after)
	}
	i.State.Restarting, i.State.ExitCode = true, 3
	if got, want := containerState("web", i).Problem, "container web stopped (exit 3)"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if containerState("web", nil).Problem == "" {
		t.Error("a missing container counts as running")
	}
}
