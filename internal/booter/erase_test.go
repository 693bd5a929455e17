package booter

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"muster.internal/api"
)

func (p *fakePlane) RegisterErasureKey(_ context.Context, mac string, r api.ErasureKeyRequest) (api.ErasureContact, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.asked = append(p.asked, mac+" "+r.KeyHash)
	return api.ErasureContact{NodeID: "n1"}, nil
}

func TestErasureKeyRequiresMachineAddress(t *testing.T) {
	p := newFakePlane()
	b := newOfflineBooter(t, p)
	due, other := enrolledRecord(1, nil), enrolledRecord(2, nil)
	due.State, due.Erase = api.BootDecommissioned, true
	b.dir.Apply(0, api.BooterFeed{Records: []api.BootRecord{due, other}})
	for _, c := range []struct {
		of, from api.BootRecord
		query    string
		want     int
	}{
		{due, other, "?key=aa", http.StatusForbidden},
		{other, other, "?key=bb", http.StatusNotFound},
		{other, other, "", http.StatusNotFound},
		{due, due, "", http.StatusOK},
		{due, due, "?key=cc", http.StatusOK},
	} {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "/boot/"+strings.ReplaceAll(c.of.MAC, ":", "-")+"/erasure"+c.query, nil)
		r.RemoteAddr = c.from.Address + ":4711"
		if b.handleHTTP(w, r); w.Code != c.want {
			t.Errorf("%s from %s: %d, want %d", r.URL, r.RemoteAddr, w.Code, c.want)
		}
	}
	if len(p.asked) != 1 || p.asked[0] != due.MAC+" cc" {
		t.Errorf("the control plane was asked %q", p.asked)
	}
}
