package control

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
)

// Each node that could not be told is named with its own reason, and a fleet of which
// none can be told does not fill a log.
func TestFailures(t *testing.T) {
	var f errorList
	if err := f.joined(); err != nil {
		t.Errorf("nothing failed: %v", err)
	}
	f.add("node n1", errors.New("full"))
	f.add("node n2", api.Problemf(api.CodeUnavailable, "locked"))
	if err := f.joined(); !strings.Contains(err.Error(), "node n1: full") || !strings.Contains(err.Error(), "node n2: ") || !api.IsCode(err, api.CodeUnavailable) {
		t.Errorf("%v", err)
	}
	for i := range 1000 {
		f.add(fmt.Sprintf("node m%d", i), errors.New("full"))
	}
	if text := f.joined().Error(); len(text) > 1000 || !strings.HasSuffix(text, "and 994 more") {
		t.Errorf("%s", text)
	}
}
