package api

import (
	"slices"
	"strings"
	"testing"
)

func TestSelectors(t *testing.T) {
	node := func(host, model string, labels map[string]string) Attributes {
		return Attributes{Labels: labels, Property: func(key string) string {
			return map[string]string{"host": host, "model": model, "state": "in_service"}[key]
		}}
	}
	all := []Attributes{node("a", "PC (Q35, 2009)", map[string]string{"rack": "r1"}), node("b", "R 640", map[string]string{"rack": "r2"}), node("c", "", nil)}
	for text, want := range map[string]string{
		"": "abc", "rack=r1": "a", "rack == r1": "a", "rack!=r1": "bc", "rack": "ab", "!rack": "c", "rack, rack!=r1": "b", "rack=r9": "",
		"rack in (r1, r2)": "ab", "rack notin (r1,r2),state=in_service": "c", "state=quiesced": "", "host!=b": "ac", "image": "",
		"model=R 640": "b", "model=PC (Q35, 2009)": "a", "model in (PC (Q35, 2009),R 640)": "ab", "!model": "c",
	} {
		s, err := MachineSelectorKeys.Parse(text, slices.Values(all))
		got := ""
		for _, a := range all {
			if s.Matches(a) {
				got += a.Property("host")
			}
		}
		if err != nil || got != want {
			t.Errorf("%q selects %q, %v; want %q", text, got, err, want)
		}
	}
	const syntax = "is not one of KEY=VALUE"
	for text, want := range map[string]string{
		" ": syntax, "rack=": syntax, "rack=r1,": syntax, "rack=r1 host=a": syntax, "rack===r1": syntax, "!rack=r1": syntax, "rack>1": syntax,
		"rack in ()": syntax, "rack in (r1": syntax, "rack in r1": syntax, "rack in (r1) or (r2)": syntax, "model=a (b,rack": syntax,
		"rack=r1,rack=r2": "conflicting values", "rack=r*": "cannot be the value", "rack=r1,r2": `has the label "r2"`,
		"rakc!=r1": "policy, rack, reboot_needed", "!rakc": "no machine has the label", "state!=up": "in_service", "host notin (a,d)": "in use: a, b, c",
		strings.Repeat("rack,", MaxSelectorTerms) + "rack": "more than 16",
	} {
		if _, err := MachineSelectorKeys.Parse(text, slices.Values(all)); !IsCode(err, CodeInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want an error with %q", text, err, want)
		}
	}
}
