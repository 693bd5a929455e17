package resource

import (
	"strings"
	"testing"
)

// A file with several documents is rejected. Dropping the others would remove their
// resources from the machine.
func TestOneDocument(t *testing.T) {
	const one = "resources:\n  - file: {path: /a, content: x}\n"
	for text, refused := range map[string]bool{
		one: false, "---\n" + one: false, one + "...\n": false, one + "---\n": false, one + "---\n# no more\n": false,
		one + "---\n" + one: true, one + "---\nname: [\n": true, one + "--- 5\n": true,
	} {
		_, err := ToJSON([]byte(text))
		if (err != nil) != refused || refused && !strings.Contains(err.Error(), "more than one document") {
			t.Errorf("%q: %v", text, err)
		}
	}
	if _, err := ToJSON([]byte("# nothing\n")); err == nil || !strings.Contains(err.Error(), "must be an object") {
		t.Errorf("nothing: %v", err)
	}
}
