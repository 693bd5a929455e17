package lifecycle

import (
	"testing"

	"muster.internal/api"
)

func TestExtendAcceptsFormerEventName(t *testing.T) {
	for _, action := range []string{string(Lapse), "lapse"} {
		history, err := Extend([]api.Period{{State: api.Pending}}, api.AuditEntry{Action: action, Detail: []byte("{}")})
		if err != nil || len(history) != 2 || history[1].State != "" || history[1].Event != Lapse {
			t.Errorf("action %s: got %+v, %v; want the registration to end with %s", action, history, err, Lapse)
		}
	}
}
