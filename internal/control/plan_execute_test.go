package control

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
)

// Each failed node is listed with its own reason, and the message stays short when a
// whole fleet fails.
func TestErrorList(t *testing.T) {
	var f errorList
	if err := f.joined(); err != nil {
		t.Errorf("empty list: %v", err)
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
