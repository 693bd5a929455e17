package agent

import (
	"errors"
	"testing"
	"time"

	"muster.internal/api"
)

func TestNoDeclarationEndsARetirement(t *testing.T) {
	h, err := Held{Newest: 1}.Retired().Accept(*declares(2, "2m"), Moment{})
	if err != nil || !h.Retiring || h.Trial != nil || named(h.Declaration) != "nothing" || h.holds() != 2 {
		t.Errorf("state has %s: %+v, %v", named(h.Declaration), h, err)
	}
}

type slowDisk struct{ *life }

func (d slowDisk) Hold(h Held) error {
	d.pass(time.Minute)
	return d.life.Hold(h)
}

func TestASlowDiskEndsNoTrial(t *testing.T) {
	for _, orders := range [][]api.CommandKind{nil, {api.CommandReportNow}} {
		l := newLife(tells(declares(1, "30s"), orders...))
		if err := Linked(slowDisk{l}); !errors.Is(err, errToldTo) || l.state != "1" {
			t.Errorf("applied %s: %v\n%q", l.state, err, l.log)
		}
	}
}
