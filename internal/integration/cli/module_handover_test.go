package cli_test

import (
	"strings"
	"testing"

	"muster.internal/internal/cli/clitest"
)

// TestEvacuationHowTo runs the console blocks of the guide, and waits for the output that they show.
func TestEvacuationHowTo(t *testing.T) {
	t.Parallel()
	page := clitest.ReadPage(t, "how-to/evacuate-data.md")
	f := clitest.StartNodes(t, 1)
	f.WriteFile("relay.yaml", page.Blocks("yaml")[0])
	for _, step := range clitest.ConsoleSteps(page) {
		if step.Output == "" {
			f.Type(step)
			continue
		}
		f.Await(step)
		if strings.HasPrefix(step.Command, "machine show") {
			f.Succeed("module placements", `(?m)^relay-\w+: evacuating: \d+% of the data has moved$`)
		}
	}
	// A retiring agent removes everything, so it must not get the command before the evacuation is over.
	f.Succeed("machine retire web1 --yes --serial SIM00001")
	f.Eventually("machine show web1", `(?s)pending command.*not delivered yet.*evacuating: \d+%`)
}
