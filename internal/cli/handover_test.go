package cli

import (
	"regexp"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
)

// TestDrainHowTo runs the console blocks of the guide, and waits for the output that they show.
func TestDrainHowTo(t *testing.T) {
	t.Parallel()
	page := testbed.Page{Text: readText(t, "../../docs/how-to/drain-data.md")}
	f := newTestFleet(t, 1)
	f.addNode("SIM00001", "web1")
	file := f.writeFile("relay.yaml", page.Blocks("yaml")[0])
	for _, step := range strings.Split("\n"+strings.Join(page.Blocks("console"), ""), "\n$ muster ")[1:] {
		command, output, _ := strings.Cut(strings.TrimSpace(step), "\n")
		if output == "" {
			f.succeed(strings.Replace(command, "relay.yaml", file, 1))
			continue
		}
		f.eventually(command, "(?m)^"+strings.ReplaceAll(regexp.QuoteMeta(output), `\.\.\.`, ".*")+"$")
		if strings.HasPrefix(command, "node show") {
			f.succeed("placement ls", `(?m)^relay-\w+: draining: \d+% of the data has moved$`)
		}
	}
	// A retiring agent removes everything, so it must not get the command before the drain is over.
	f.succeed("node retire web1 --yes --serial SIM00001")
	f.eventually("node show web1", `(?s)pending command.*not delivered yet.*draining: \d+%`)
}
