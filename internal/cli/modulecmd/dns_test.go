package modulecmd_test

import (
	"strings"
	"testing"

	"muster.internal/internal/cli/clitest"
)

// TestDiscoverServicesHowTo runs the console blocks of the guide. TestPlacedDNS runs its commands for a node.
func TestDiscoverServicesHowTo(t *testing.T) {
	t.Parallel()
	page, f := clitest.ReadPage(t, "how-to/discover-services.md"), clitest.StartNodes(t, 3)
	f.Succeed("rollout budget set --min-healthy 0s")
	text := page.Blocks("yaml")[0]
	for _, step := range clitest.ConsoleSteps(page) {
		command := step.Command
		if strings.HasPrefix(command, "module add web.yaml") {
			command = strings.Replace(command, "web.yaml", f.WriteFile("web.yaml", text), 1)
			text = strings.Replace(text, "1.26", "1.27", 1)
		}
		if command == "rollout plan" || strings.HasPrefix(command, "module placements") {
			f.Eventually(command, step.Patterns[len(step.Patterns)-1])
			continue
		}
		f.Expect(step.Code, "", command, step.Patterns...)
	}
}
