package agent

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

// After a revert the network takes a moment to recover, and the retry must not wait out
// the backoff that has built up.
func TestAHostIsBackSoonAfterItTookAChangeBack(t *testing.T) {
	var reverted, back time.Duration
	cut := false
	l := newLife(func(l *life, call string, holds int64) (api.LinkResponse, error) {
		switch {
		case l.state == "1":
			cut = true
			return api.LinkResponse{}, errAway
		case cut && reverted == 0:
			reverted = l.now.Up
			return api.LinkResponse{}, errAway
		case cut && back == 0:
			back = l.now.Up
		}
		return tells(declares(1, "2m"))(l, call, holds)
	})
	live(l)
	if got := back - reverted; got != 3*time.Second {
		t.Errorf("retried after %v", got)
	}
}

// unreachableFor returns a node whose control plane sends a declaration that needs
// confirmation and is then unreachable for d.
func awayFor(d time.Duration) *life {
	return newLife(func(l *life, call string, holds int64) (api.LinkResponse, error) {
		if l.state == "1" && l.now.Up < time.Hour+d {
			return api.LinkResponse{}, errAway
		}
		return tells(declares(1, "2m"))(l, call, holds)
	})
}

func TestAControlPlaneThatIsBackInTimeConfirms(t *testing.T) {
	for away := time.Second; away < 118*time.Second; away += time.Second {
		l := awayFor(away)
		if live(l); l.state != "1" || l.heard.TakenBack != 0 {
			t.Fatalf("unreachable for %v of two minutes: %q", away, l.log)
		}
	}
}

func TestEveryReportSaysWhatWasTakenBack(t *testing.T) {
	l := awayFor(time.Hour)
	if live(l); l.heard.Trigger != triggerTimer || l.heard.TakenBack != 1 {
		t.Errorf("%+v", l.heard)
	}
}

// A fullDiskLink cannot save between from and until.
type cramped struct {
	*life
	from, until time.Duration
}

func (l cramped) Hold(h Held) error {
	if up := l.now.Up - time.Hour; l.from <= up && up < l.until {
		return errors.New("no space left")
	}
	return l.life.Hold(h)
}

func TestARevertIsSavedOnceThereIsRoom(t *testing.T) {
	l := awayFor(time.Hour)
	Linked(cramped{l, time.Minute, 10 * time.Minute})
	if l.held.Trial != nil || named(l.held.Declaration) != "nothing" {
		t.Errorf("saved state is %+v", l.held)
	}
}

func TestARetirementThatCannotBeginIsReported(t *testing.T) {
	l := newLife(func(*life, string, int64) (api.LinkResponse, error) {
		return api.LinkResponse{Commands: []api.CommandKind{api.CommandRetire}}, nil
	})
	Linked(cramped{l, 0, 2 * time.Hour})
	if l.gone || l.heard == nil || !strings.Contains(l.heard.Lines[0].Reason, "cannot start retiring") {
		t.Errorf("gone %v, %+v", l.gone, l.heard)
	}
}

// A firewall that drops packets makes each call hang until it times out.
func TestCallsThatHangPutNoRevertOff(t *testing.T) {
	for hangs := time.Second; hangs <= 90*time.Second; hangs += time.Second {
		l := newLife(func(l *life, call string, holds int64) (api.LinkResponse, error) {
			if l.state == "1" {
				l.pass(hangs)
				return api.LinkResponse{}, errAway
			}
			return tells(declares(1, "2m"))(l, call, holds)
		})
		if live(l); !slices.Contains(l.log, "2m0s apply nothing revert") {
			t.Fatalf("calls hang for %v: %q", hangs, l.log)
		}
	}
}
