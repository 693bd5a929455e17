package control

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
)

// Profiles and generations are validated, and errors name the field.
func TestAgentReportsAreValidated(t *testing.T) {
	facts := func(n int) map[string]string {
		all := map[string]string{}
		for i := range n {
			all[fmt.Sprint("fact_", i)] = "x"
		}
		return all
	}
	for _, c := range []struct {
		field, profile string
		facts          map[string]string
	}{
		{"", `{"arch":"amd64","os":"debian","newer":{"list":["a",1,null,true]}}`, facts(maxFacts)},
		{"", "", map[string]string{"address": "", "hostname": "Rechenknecht-ä"}},
		{"facts", "", facts(maxFacts + 1)},
		{"facts", "", map[string]string{"a\x1b[2J": "x"}},
		{"facts", "", map[string]string{"": "x"}},
		{"facts", "", map[string]string{strings.Repeat("a", 65): "x"}},
		{"facts.kernel", "", map[string]string{"kernel": strings.Repeat("6", 257)}},
		{"profile", `{`, nil},
		{"profile", `{"arch":1}`, nil},
		{"profile", `{"arch":"amd64","x":"` + strings.Repeat("y", maxProfile) + `"}`, nil},
		{"", `{"arch":"\u0007 as it came"}`, map[string]string{"kernel": "6\n1"}},
		{"profile.newer[1].name", `{"newer":["a",{"name":"` + strings.Repeat("y", 257) + `"}]}`, nil},
		{"profile", `{"\u0007":1}`, nil},
		{"profile", strings.Repeat(`{"a_name_of_some_length":`, 5000) + `"x"` + strings.Repeat("}", 5000), nil},
	} {
		err := checkProfile(api.Profile{Profile: json.RawMessage(c.profile), Facts: c.facts})
		if got := errorField(err); got != c.field {
			t.Errorf("%.60s %.60v: field = %q, want %q (%v)", c.profile, c.facts, got, c.field, err)
		}
	}
	for generation, ok := range map[int64]bool{-1: false, 0: true, api.MaxGeneration: true, api.MaxGeneration + 1: false, 1<<63 - 1: false} {
		if err := checkGeneration("generation", generation); (err == nil) != ok {
			t.Errorf("generation %d: %v", generation, err)
		}
	}
}

// errorField returns the first field that a problem names, or "".
func errorField(err error) string {
	var p *api.Problem
	if errors.As(err, &p) && len(p.Errors) > 0 {
		return p.Errors[0].Field
	}
	return ""
}
