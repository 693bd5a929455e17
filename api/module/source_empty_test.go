package module

import (
	"testing"

	"muster.internal/api/resource"
)

// Contents that turn out to be empty are still declared.
func TestEmptySourcesAndTemplates(t *testing.T) {
	readEmpty := func(string, string) ([]byte, error) { return nil, nil }
	emptyValue := func(string) (string, bool) { return "", true }
	for name, c := range map[string]struct {
		file resource.File
		want bool
	}{
		"no contents":     {resource.File{}, false},
		"content":         {resource.File{Empty: true}, true},
		"source":          {resource.File{Source: "a"}, true},
		"template_source": {resource.File{TemplateSource: "a"}, true},
		"template":        {resource.File{Template: "{{ values.a }}"}, true},
	} {
		if _, err := inlineSource(&c.file, readEmpty); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		filled, err := Fill([]resource.Resource{{File: &c.file}}, emptyValue)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if got := filled[0].File.HasContent(); got != c.want {
			t.Errorf("%s: HasContent is %v, want %v", name, got, c.want)
		}
	}
}
