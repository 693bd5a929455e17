package machinecmd_test

import (
	"strings"
	"testing"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/sim/dev"
)

func TestPatchServersHowTo(t *testing.T) {
	t.Parallel()
	page := clitest.ReadPage(t, "how-to/patch-servers.md")
	f := clitest.StartNodes(t, 2, func(c *dev.Config) { c.SecurityUpdates = true })
	f.WriteFile("fix-openssl.yaml", page.Blocks("yaml")[0]+"rollout: {min_healthy: 0s}\n")
	for _, step := range clitest.ConsoleSteps(page) {
		if step.Command == "status" || strings.HasPrefix(step.Command, "machine software") {
			f.Await(step) // the nodes report in the background
		} else {
			f.Type(step)
		}
	}
}
