package explain

import (
	"testing"

	"muster.internal/api"
)

func TestUnmatchedLimit(t *testing.T) {
	nodes := func(yield func(api.Node, error) bool) {
		yield(api.Node{Labels: map[string]string{"team": "storage"}}, nil)
	}
	for selector, warns := range map[string]bool{
		"team=stroage": true, "team=storage": false, "rack=r1; team=storage": false, "": false, "team!=web": false,
	} {
		if got := UnmatchedLimit(selector, nodes); (got != "") != warns {
			t.Errorf("%q: got the warning %q", selector, got)
		}
	}
}
