package bootcmd_test

import (
	"strings"
	"testing"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

func TestBooterTokenAddsItsNetwork(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 1)
	const issue = "boot booter token --network prefix=10.78.0.0/24,gateway=10.78.0.254,resolver=10.77.0.254"
	if out := f.Succeed(issue, "10.78.0.100 to 10.78.0.199"); len(strings.Fields(out)) != 1 {
		t.Errorf("standard output is not only the token: %q", out)
	}
	f.Succeed(issue) // as after the first token has expired
	const state = "boot policy show -o json"
	before := f.Succeed(state, `"name": "net-10-78-0-0"`, `"gateway": "10.78.0.254"`)

	for network, code := range map[string]int{
		"prefix=10.78.0.0/24":                   cmdutil.ExitConflict,
		"prefix=10.78.0.0/16":                   cmdutil.ExitUsage,
		"prefix=10.79.0.1/24":                   cmdutil.ExitUsage,
		"prefix=10.79.0.0/32":                   cmdutil.ExitUsage,
		"gateway=10.79.0.1":                     cmdutil.ExitUsage,
		"prefix=10.79.0.0/24,gateway=10.78.0.1": cmdutil.ExitUsage,
	} {
		f.Expect(code, "", "boot booter token --network "+network)
	}
	if f.Succeed(state) != before || strings.Count(f.Succeed("auth key ls -o json"), `"join"`) != 2 {
		t.Error("a refused command changed the policy, or left a token")
	}
}
