package systemd

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

func TestStopNeedsTheSocketDeclared(t *testing.T) {
	for _, c := range []struct {
		trigger, state, declared string
		isRefused                bool
	}{
		{"a.socket", "active", "a.service", true},
		{"a.socket", "active", "a.socket", false},
		{"a.socket", "inactive", "a.service", false},
		{"a.timer", "active", "a.service", false},
	} {
		s := &Driver{declared: []resource.Resource{{Service: &resource.Service{Name: c.declared}}}}
		read := func(name string) (*unit, error) { return &unit{names: []string{name}, active: c.state}, nil }
		err := s.checkSocketsDeclared(&unit{id: "a.service", active: "active", triggeredBy: []string{c.trigger}}, read)
		if strings.Contains(fmt.Sprint(err), c.trigger+" starts it") != c.isRefused {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
