package cli

import (
	"strings"
	"testing"
)

// TestDiscoverServicesHowTo runs the console blocks of the guide. TestPlacedDNS runs its commands for a node.
func TestDiscoverServicesHowTo(t *testing.T) {
	t.Parallel()
	page, f := readPage(t, "how-to/discover-services.md"), newWebNodes(t)
	f.succeed("budget set --min-healthy 0s")
	text := page.Blocks("yaml")[0]
	for _, step := range consoleSteps(page) {
		command := step.command
		if strings.HasPrefix(command, "module add web.yaml") {
			command = strings.Replace(command, "web.yaml", f.writeFile("web.yaml", text), 1)
			text = strings.Replace(text, "1.26", "1.27", 1)
		}
		if command == "plan" || strings.HasPrefix(command, "placement ls") {
			f.eventually(command, step.patterns[len(step.patterns)-1])
			continue
		}
		f.expect(step.code, "", command, step.patterns...)
	}
}
