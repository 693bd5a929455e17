package manifest

import (
	"fmt"
	"strings"
	"testing"
)

func TestBinaryData(t *testing.T) {
	const module = "module: m\nplace: {each_node: true}\nresources:\n- file: {path: /a, %s: !!binary /wD+}\n"
	var s Set
	if s.Add("a", fmt.Appendf(nil, module, "content")); len(s.Errors) > 0 {
		t.Fatal(s.Errors)
	}
	if got, err := s.Modules[0].Resources[0].File.Text(nil); got != "\xff\x00\xfe" {
		t.Errorf("got %q, %v", got, err)
	}
	for text, want := range map[string]string{
		fmt.Sprintf(module, "template"):            "a:4: resources[0].file.template must be UTF-8",
		`{"node":"n","labels":{"a":"` + "\xff\"}}": "must be UTF-8",
	} {
		var s Set
		if s.Add("a", []byte(text)); len(s.Errors) != 1 || !strings.Contains(s.Errors[0].Field+" "+s.Errors[0].Message, want) {
			t.Errorf("%s: %v", text, s.Errors)
		}
	}
}
