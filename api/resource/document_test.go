package resource

import (
	"errors"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// One pass finds the errors of decoding and of validation, without those that follow from them.
func TestErrorsHaveLinesAndSuggestions(t *testing.T) {
	for text, want := range map[string][]string{
		`confrim: 2m
resources:
- container:
    name: web
    imgae: nginx
    volumes: []
    restart: sometimes
- fiel: {path: /a}
- vm: {name: a, cpus: two, memory: 64, disks: [{name: root, size_mib: 1}]}
- symlink: {path: /b, target: c, colour: red}
- action: {name: a, command: [x]}
`: {
			`d:1: confrim: unknown field; did you mean "confirm"?`,
			`d:5: resources[0].container.imgae: unknown field; did you mean "image"?`,
			`d:6: resources[0].container.volumes: unknown field; did you mean "mounts"?`,
			`d:7: resources[0].container.restart: must be one of no, on-failure, always, unless-stopped, not "sometimes"`,
			`d:8: resources[1].fiel: unknown field; did you mean "file"?`,
			`d:9: resources[2].vm.cpus: must be an integer, not a string`,
			`d:9: resources[2].vm.memory: unknown field; did you mean "memory_mib"?`,
			`d:10: resources[3].symlink.colour: unknown field; valid fields are path, target`,
			`d:11: resources[4]: action:a cannot be declared remotely: actions and files with a source are allowed only in a bundle or with muster-host apply`,
		},
		"{\"resources\": [\n\t{\"file\": {\"path\": \"\\/a\",\n\t\t\"mode\": 1}},\n\t{\"file\": {}}]}": {
			`d:3: resources[0].file.mode: must be a quoted string, not a number`,
			`d:4: resources[1].file.path: is required`,
		},
		"resources: []\nvalues: a: b\n": {`d:2: mapping values are not allowed in this context`},
	} {
		_, err := ParseRemote("d", []byte(text))
		if err == nil {
			t.Fatalf("%s\nwas accepted", text)
		}
		if diff := cmp.Diff(want, strings.Split(err.Error(), "\n")); diff != "" {
			t.Error(diff)
		}
	}
}

func TestErrorsAreBounded(t *testing.T) {
	for _, item := range []string{"- file: {path: a}\n", "- {" + strings.Repeat("x", 900) + ": 1, y: 2}\n"} {
		_, err := Parse("d", []byte("resources:\n"+strings.Repeat(item, 3*MaxErrors)))
		e, is := errors.AsType[*DocumentError](err)
		if !is || len(e.Errors) != MaxErrors || len(err.Error()) > 600*MaxErrors || !strings.HasSuffix(err.Error(), "only the first 50 errors are listed") {
			t.Errorf("%.20s: %.2000v", item, err)
		}
	}
}
