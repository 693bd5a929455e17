package agent

import (
	"testing"
	"time"

	"muster.internal/api"
)

func TestAnswerIncludesTheTimeOfItsUpload(t *testing.T) {
	l := newFakeLink(func(l *fakeLink, _ string, _ int64) (api.LinkResponse, error) {
		l.advance(15 * time.Second)
		return api.LinkResponse{}, nil
	})
	var p api.LinkPoll
	if err := (&node{link: l, probeWanted: true}).answerProbe(&p); err != nil || !p.Probed || p.ProbeAgeMillis != 15_000 {
		t.Errorf("got %+v, %v, want an answer that is 15 s old", p, err)
	}
}
