package booter

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

func TestLocalBootIsRefusedUnlessEnrolled(t *testing.T) {
	b := newOfflineBooter(t, newFakePlane())
	node, removed, reset, erased, unknown := enrolledRecord(1, nil), enrolledRecord(2, nil), enrolledRecord(3, nil), enrolledRecord(4, nil), enrolledRecord(5, nil)
	removed.State, reset.State, erased.Erase = api.BootDecommissioned, api.Enrolling, true
	rescued, expired := enrolledRecord(6, nil), enrolledRecord(7, nil)
	rescued.Mode, rescued.RescueUntil = api.RescueMode, new(b.now().Add(time.Hour))
	expired.Mode, expired.RescueUntil = api.RescueMode, new(b.now().Add(-time.Hour))
	b.dir.Apply(0, api.BooterFeed{Records: []api.BootRecord{node, removed, reset, erased, rescued, expired}})
	for mac, want := range map[string]int{node.MAC: http.StatusOK, unknown.MAC: http.StatusOK, expired.MAC: http.StatusOK, rescued.MAC: http.StatusConflict,
		removed.MAC: http.StatusConflict, reset.MAC: http.StatusConflict, erased.MAC: http.StatusConflict} {
		w := httptest.NewRecorder()
		if b.handleHTTP(w, httptest.NewRequest(http.MethodGet, "/boot/"+strings.ReplaceAll(mac, ":", "-")+"/local-boot", nil)); w.Code != want {
			t.Errorf("%s: %d %s, want %d", mac, w.Code, w.Body, want)
		}
	}
}
