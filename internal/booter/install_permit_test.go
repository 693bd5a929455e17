package booter

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
)

// permitPlane gives every request for a permit the same answer.
type permitPlane struct {
	api.BooterService
	answer error
	asked  api.SetupPermitRequest
}

func (p *permitPlane) PermitSetup(_ context.Context, _ string, r api.SetupPermitRequest) error {
	p.asked = r
	return p.answer
}

func TestSetupAsksThroughTheBooter(t *testing.T) {
	b := newOfflineBooter(t, newFakePlane())
	own, other := enrolledRecord(1, nil), enrolledRecord(2, nil)
	b.dir.Apply(0, api.BooterFeed{Records: []api.BootRecord{own, other}, Installs: []api.Install{{ServerUUID: uuidA, Attempt: 2}}})
	question := api.SetupPermitRequest{Permit: api.PermitWrite, Ticket: "abc", MAC: own.MAC}
	for _, c := range []struct {
		name      string
		from      api.BootRecord
		query     string
		answer    error
		want      int
		wantAsked api.SetupPermitRequest
	}{
		{"listed", own, "attempt=2", nil, http.StatusOK, api.SetupPermitRequest{}},
		{"an earlier attempt", own, "attempt=1", nil, http.StatusConflict, api.SetupPermitRequest{}},
		{"permitted", own, "attempt=2&permit=write", nil, http.StatusOK, question},
		{"canceled, but still listed", own, "attempt=2&permit=write", api.Problemf(api.CodeConflict, "no"), http.StatusConflict, question},
		{"no answer", own, "attempt=2&permit=write", errors.New("refused"), http.StatusServiceUnavailable, question},
		{"from another machine", other, "attempt=2&permit=write", nil, http.StatusForbidden, api.SetupPermitRequest{}},
	} {
		plane := &permitPlane{answer: c.answer}
		b.install = &installer{o: installerOptions{Control: plane}}
		r := httptest.NewRequest(http.MethodGet, "/boot/"+strings.ReplaceAll(own.MAC, ":", "-")+"/setup?machine="+uuidA+"&"+c.query, nil)
		r.RemoteAddr = c.from.Address + ":4711"
		r.Header.Set(setup.TicketHeader, question.Ticket)
		w := httptest.NewRecorder()
		b.handleHTTP(w, r)
		if w.Code != c.want {
			t.Errorf("%s: status %d, want %d", c.name, w.Code, c.want)
		}
		if plane.asked != c.wantAsked {
			t.Errorf("%s: the control plane was asked %+v, want %+v", c.name, plane.asked, c.wantAsked)
		}
	}
}
