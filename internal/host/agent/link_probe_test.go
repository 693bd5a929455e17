package agent

import (
	"testing"
	"time"

	"muster.internal/api"
)

func TestDelayedResultsAnswerNoProbe(t *testing.T) {
	for slowUploads, want := range []struct {
		probes   int
		answered bool
	}{{1, true}, {2, true}, {2, false}} {
		l := newFakeLink(func(l *fakeLink, _ string, _ int64) (api.LinkResponse, error) {
			if len(l.log) <= slowUploads {
				l.advance(15 * time.Second)
			}
			return api.LinkResponse{}, nil
		})
		answered, err := (&node{link: l, probeWanted: true}).answerProbe()
		if err != nil || answered != want.answered || len(l.log) != want.probes {
			t.Errorf("%d slow uploads: answered = %v, %v, after %q", slowUploads, answered, err, l.log)
		}
	}
}
