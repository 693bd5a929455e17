package cli

import "testing"

// TestSwitchPortsBeforeApproval runs the example of the concept page.
func TestSwitchPortsBeforeApproval(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 1)
	steps := consoleSteps(readPage(t, "concepts/machines.md"))
	if len(steps) == 0 {
		t.Fatal("the page has no example")
	}
	for _, pattern := range steps[0].patterns {
		f.eventually(steps[0].command, pattern)
	}
}
