package api_test

import (
	"maps"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"muster.internal/api"
)

// TestNameSyntax compares the validators with equivalent regular expressions.
func TestNameSyntax(t *testing.T) {
	key := regexp.MustCompile(`^[a-z0-9]([a-z0-9._/-]{0,61}[a-z0-9])?$`)
	value := regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._:/@+-]{0,61}[A-Za-z0-9])?$`)
	provider := regexp.MustCompile(`^[a-z][a-z0-9_]{0,30}$`)
	check := func(word string) {
		if got := api.ValidateLabel(word, "v") == nil; got != key.MatchString(word) {
			t.Errorf("%q as a label's name: %t", word, got)
		}
		if got := api.ValidateLabel("k", word) == nil; got != value.MatchString(word) {
			t.Errorf("%q as a label's value: %t", word, got)
		}
		if got := (api.AddProviderRequest{Name: word, Kind: api.ProviderPostgreSQL}).Validate() == nil; got != provider.MatchString(word) {
			t.Errorf("%q as a provider: %t", word, got)
		}
	}
	check("")
	for a := range 256 {
		one := string([]byte{byte(a)})
		for _, word := range []string{one, one + "a", "a" + one, "a" + one + "a", "é" + one} {
			check(word)
		}
	}
	for n := range 70 {
		for _, c := range "aZ0_." {
			check(strings.Repeat(string(c), n))
			check("a" + strings.Repeat(string(c), n) + "a")
		}
	}
}

func TestLabelChange(t *testing.T) {
	many := map[string]string{}
	for i := range api.MaxLabels {
		many["k"+strconv.Itoa(i)] = "v"
	}
	for _, c := range []struct {
		name    string
		had     map[string]string
		change  api.LabelChange
		want    map[string]string
		changed bool
		fails   string
	}{
		{"first label", nil, api.LabelChange{Set: map[string]string{"rack": "r1"}}, map[string]string{"rack": "r1"}, true, ""},
		{"another value", map[string]string{"rack": "r1", "row": "2"}, api.LabelChange{Set: map[string]string{"rack": "r2"}}, map[string]string{"rack": "r2", "row": "2"}, true, ""},
		{"same value", map[string]string{"rack": "r1"}, api.LabelChange{Set: map[string]string{"rack": "r1"}}, map[string]string{"rack": "r1"}, false, ""},
		{"removed", map[string]string{"rack": "r1", "row": "2"}, api.LabelChange{Remove: []string{"row"}}, map[string]string{"rack": "r1"}, true, ""},
		{"remove a missing label", map[string]string{"rack": "r1"}, api.LabelChange{Remove: []string{"row"}}, map[string]string{"rack": "r1"}, false, ""},
		{"nothing", nil, api.LabelChange{}, map[string]string{}, false, ""},
		{"both", nil, api.LabelChange{Set: map[string]string{"rack": "r1"}, Remove: []string{"rack"}}, nil, false, "both set and removed"},
		{"name with a space", nil, api.LabelChange{Set: map[string]string{"a rack": "r1"}}, nil, false, "label name"},
		{"name with an uppercase letter", nil, api.LabelChange{Set: map[string]string{"Rack": "r1"}}, nil, false, "label name"},
		{"no value", nil, api.LabelChange{Set: map[string]string{"rack": ""}}, nil, false, "value of label rack"},
		{"a long value", nil, api.LabelChange{Set: map[string]string{"rack": strings.Repeat("r", 64)}}, nil, false, "value of label rack"},
		{"value with a comma", nil, api.LabelChange{Set: map[string]string{"rack": "a,b"}}, nil, false, "value of label rack"},
		{"one too many", many, api.LabelChange{Set: map[string]string{"rack": "r1"}}, nil, false, "65 labels"},
	} {
		before := maps.Clone(c.had)
		got, changed, err := c.change.Apply(c.had)
		if c.fails != "" {
			if !api.IsCode(err, api.CodeInvalid) || !strings.Contains(err.Error(), c.fails) {
				t.Errorf("%s: %v", c.name, err)
			}
		} else if err != nil || changed != c.changed || !maps.Equal(got, c.want) {
			t.Errorf("%s: %v, changed %v, %v", c.name, got, changed, err)
		}
		if !maps.Equal(before, c.had) {
			t.Errorf("%s: Apply modified its input: %v", c.name, c.had)
		}
	}
}
