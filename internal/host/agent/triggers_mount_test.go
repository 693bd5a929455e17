package agent

import (
	"strings"
	"testing"
)

// A container that mounts a single file keeps the old one when the agent replaces it. A container that
// mounts the file's directory sees the new one.
func TestContainerRestartsForMountedFile(t *testing.T) {
	const text = `resources:
- file: {path: /etc/app/conf, content: one}
- container: {name: single, image: i, mounts: [{source: /etc/app/conf, target: /conf}]}
- container: {name: whole, image: i, mounts: [{source: /etc/app, target: /app}, {source: /etc/app/conf.d, target: /more}]}
`
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, text)
	for _, want := range []string{"changed container:single restarted", "ok container:single"} {
		got := summarize(apply(t, m, l, strings.Replace(text, "one", "two", 1)))
		if !strings.Contains(got, want) || !strings.Contains(got, "ok container:whole") {
			t.Errorf("want %q, and the other container untouched: %s", want, got)
		}
	}
}
