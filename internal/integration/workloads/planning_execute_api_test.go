package workloads_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/planning"
)

// Each failed node is listed with its own reason, and the message stays short when a
// whole fleet fails.
func TestErrorList(t *testing.T) {
	var f planning.ErrorList
	if err := f.Joined(); err != nil {
		t.Errorf("empty list: %v", err)
	}
	f.Add("node n1", errors.New("full"))
	f.Add("node n2", api.Problemf(api.CodeUnavailable, "locked"))
	if err := f.Joined(); !strings.Contains(err.Error(), "node n1: full") || !strings.Contains(err.Error(), "node n2: ") || !api.IsCode(err, api.CodeUnavailable) {
		t.Errorf("%v", err)
	}
	for i := range 1000 {
		f.Add(fmt.Sprintf("node m%d", i), errors.New("full"))
	}
	if text := f.Joined().Error(); len(text) > 1000 || !strings.HasSuffix(text, "and 994 more") {
		t.Errorf("%s", text)
	}
}
