package agent

import (
	"errors"
	"testing"
	"time"

	"muster.internal/api"
)

func TestDeclarationDoesNotCancelRetirement(t *testing.T) {
	h, err := PersistedState{Newest: 1}.Retired().Accept(*newDeclaration(2, "2m"), Moment{})
	if err != nil || !h.Retiring || h.PendingConfirm != nil || declarationName(h.Declaration) != "nothing" || h.currentGeneration() != 2 {
		t.Errorf("state has %s: %+v, %v", declarationName(h.Declaration), h, err)
	}
}

type slowDisk struct{ *fakeLink }

func (d slowDisk) Save(h PersistedState) error {
	d.advance(time.Minute)
	return d.fakeLink.Save(h)
}

func TestSlowDiskDoesNotCauseRevert(t *testing.T) {
	for _, orders := range [][]api.CommandKind{nil, {api.CommandReportNow}} {
		l := newFakeLink(serving(newDeclaration(1, "30s"), orders...))
		if err := runAgent(slowDisk{l}); !errors.Is(err, errStopped) || l.state != "1" {
			t.Errorf("applied %s: %v\n%q", l.state, err, l.log)
		}
	}
}
