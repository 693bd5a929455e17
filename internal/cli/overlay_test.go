package cli

import (
	"strings"
	"testing"
)

// TestWireGuardHowTo runs the console blocks of the guide. TestPlacedWireGuard runs its commands for a node.
func TestWireGuardHowTo(t *testing.T) {
	t.Parallel()
	page, f := readPage(t, "how-to/connect-nodes-with-wireguard.md"), newWebNodes(t)
	f.succeed("budget set --min-healthy 0s")
	for _, step := range consoleSteps(page) {
		switch {
		case strings.HasPrefix(step.command, "node show"):
			f.eventually(step.command, step.patterns[0])
			continue
		case strings.HasPrefix(step.command, "registration disable"):
			f.succeed("blueprint disable --reason test") // the guide promises that this makes no difference
		}
		f.expect(step.code, "", step.command, step.patterns...)
	}
}
