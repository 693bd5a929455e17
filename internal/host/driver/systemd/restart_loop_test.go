package systemd

import (
	"testing"

	"muster.internal/api/resource"
)

func TestRestartLoopIsNeitherRunningNorStopped(t *testing.T) {
	for _, c := range []struct {
		kind, active, sub string
		declared, want    bool
	}{
		{"notify", "activating", "start", false, true},
		{"notify", "activating", "auto-restart", false, true},
		{"notify", "activating", "start", true, false},
		{"notify", "failed", "failed", false, false},
		{"oneshot", "activating", "start", false, false},
		{"oneshot", "activating", "auto-restart", false, true},
	} {
		s := &Driver{declared: []resource.Resource{{Service: &resource.Service{Name: "a.service", Running: &c.declared}}}}
		u := &unit{names: []string{"a.service"}, serviceType: c.kind, active: c.active, sub: c.sub}
		if got := s.countsAsRunning(u); got != c.want {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}
