package api_test

import (
	"testing"

	"muster.internal/api"
)

func TestNodeLimit(t *testing.T) {
	for _, text := range []string{"", " ", "team=a;", ";team=a", "team!=a", "!team", "team notin (a)", "team=a,env!=prod",
		"host=web1", "model", "state=in_service", "Team=a", "team=a b"} {
		if l, err := api.ParseNodeLimit(text); !api.IsCode(err, api.CodeInvalid) || l.Matches(map[string]string{"team": "a"}) {
			t.Errorf("ParseNodeLimit(%q) = %v, %v", text, l, err)
		}
	}
	l, err := api.ParseNodeLimit("team in (a,b),env=test; shared")
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		labels map[string]string
		want   bool
	}{
		{nil, false},
		{map[string]string{"team": "a"}, false},
		{map[string]string{"team": "b", "env": "test"}, true},
		{map[string]string{"team": "c", "env": "test"}, false},
		{map[string]string{"shared": "yes"}, true},
	} {
		if got := l.Matches(c.labels); got != c.want {
			t.Errorf("Matches(%v) = %v", c.labels, got)
		}
	}
}
