package cli_test

import (
	"testing"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

// A badly merged file must not silently change a replica count or a mode.
func TestRepeatedFieldIsRefused(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	const rest = `"resources":[{"file":{"path":"/a"}}]}`
	for _, c := range []struct{ command, input, field string }{
		{"module add -", `{"module":"m","place":{"replicas":3,"replicas":1},` + rest, "place.replicas"},
		{"module add -", `{"added_at":"x","document":{},"document":{"module":"m","place":{"replicas":1},` + rest + "}", "document"},
		{"machine config set n -", `{"resources":[{"file":{"path":"/a","mode":"0600","mode":"0666"}}]}`, "file.mode"},
		{"machine config set n -", `resources: [{file: {path: /a, Mode: "0600", mode: "0666"}}]`, "file.mode"},
		{"machine config set n -", `{"node_id":"n","own":{"declaration":{},"declaration":{"resources":[]}}}`, "own.declaration"},
	} {
		f.Expect(cmdutil.ExitUsage, c.input, c.command, c.field+": appears more than once")
	}
}
