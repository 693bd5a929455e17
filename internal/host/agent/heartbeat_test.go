package agent_test

import (
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
)

var errEnd = errors.New("asked to stop")

// A fakeTransport returns scripted responses, then stops the program.
type fakeTransport struct {
	answers []any // int: seconds; error
	did     []string
	pauses  []time.Duration
}

func (w *fakeTransport) take(what string) (int, error) {
	w.did = append(w.did, what)
	v := w.answers[0]
	w.answers = w.answers[1:]
	if err, bad := v.(error); bad {
		return 0, err
	}
	return v.(int), nil
}

func (w *fakeTransport) Refresh() error     { _, err := w.take("refresh"); return err }
func (w *fakeTransport) Beat() (int, error) { return w.take("beat") }
func (w *fakeTransport) Log(s string)       { w.did = append(w.did, "log "+s) }
func (w *fakeTransport) Rand() float64      { return 0 }
func (w *fakeTransport) Pause(d time.Duration) error {
	w.pauses = append(w.pauses, d)
	if len(w.answers) == 0 {
		return errEnd
	}
	return nil
}

func TestRunHeartbeat(t *testing.T) {
	unreachable, refused := errors.New("no route"), api.Problemf(api.CodeUnauthenticated, "unknown key")
	gone := api.Problemf(api.CodeGone, "expunged: this key is dead for ever")
	for _, c := range []struct {
		name    string
		once    bool
		answers []any
		want    error
		did     string
	}{
		{"no errors", false, []any{0, 10, 20}, errEnd, "refresh log beat beat"},
		{"control plane comes late", false, []any{unreachable, unreachable, 0, 10}, errEnd, "refresh log refresh refresh log beat"},
		{"disconnects and reconnects", false, []any{0, 10, unreachable, unreachable, 10, 10}, errEnd, "refresh log beat beat log beat beat log beat"},
		{"disabled, then enabled again", false, []any{0, refused, refused, 10}, errEnd, "refresh log beat log beat beat log"},
		{"refused for ever", false, []any{refused, refused, refused}, errEnd, "refresh log refresh refresh"},
		{"refused, and may announce instead", true, []any{refused}, agent.ErrRefused, "refresh"},
		{"was expunged, and may announce instead", true, []any{gone}, agent.ErrRefused, "refresh"},
		{"was expunged, and may not", false, []any{gone, gone}, errEnd, "refresh log refresh"},
		{"may announce, but only unreachable", true, []any{unreachable, 0, 10}, errEnd, "refresh log refresh log beat"},
		{"may announce, but was accepted before", true, []any{0, refused}, errEnd, "refresh log beat log"},
	} {
		w := &fakeTransport{answers: c.answers}
		if err := agent.RunHeartbeat(w, c.once); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v", c.name, err)
		}
		var did []string
		for _, s := range w.did {
			did = append(did, strings.Fields(s)[0])
		}
		if got := strings.Join(did, " "); got != c.did {
			t.Errorf("%s: did %q, want %q", c.name, got, c.did)
		}
	}
	w := &fakeTransport{answers: []any{0, 10, refused, unreachable}}
	agent.RunHeartbeat(w, false)
	if want := []time.Duration{9 * time.Second, 5 * time.Minute, time.Second}; !reflect.DeepEqual(w.pauses, want) {
		t.Errorf("paused %v, want %v", w.pauses, want)
	}
}
