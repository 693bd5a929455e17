package cli

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// A consoleStep is one command of a page's console blocks.
type consoleStep struct {
	command  string
	code     int
	patterns []string // one for each line of output, where "..." matches anything
}

func consoleSteps(page testbed.Page) (steps []consoleStep) {
	spaces := regexp.MustCompile(` +`)
	for _, text := range strings.Split("\n"+strings.Join(page.Blocks("console"), ""), "\n$ muster ")[1:] {
		command, output, _ := strings.Cut(text, "\n")
		step := consoleStep{command: command, code: exitOK}
		if strings.Contains(output, "muster: error:") {
			step.code = exitFailed
		}
		for _, line := range strings.Split(output, "\n") {
			if line != "" {
				step.patterns = append(step.patterns, "(?m)^"+spaces.ReplaceAllString(strings.ReplaceAll(regexp.QuoteMeta(line), `\.\.\.`, ".*"), " +")+" *$")
			}
		}
		steps = append(steps, step)
	}
	return steps
}

// TestSimulatedFleetTutorial follows the tutorial on the fleet that "make run" starts.
func TestSimulatedFleetTutorial(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/tutorials/simulated-fleet.md")
	if err != nil {
		t.Fatal(err)
	}
	page := testbed.Page{Text: string(text)}
	f := newTestFleet(t, 0, func(cfg *dev.Config) { cfg.Demo = true })
	if err := f.dev.WaitForDemo(t.Context()); err != nil {
		t.Fatal(err)
	}
	// The files in the order of their use. The good version has a longer deadline, and the
	// bad one a shorter.
	yaml := page.Blocks("yaml")
	files := []string{yaml[0], strings.NewReplacer("2s", "0s", "10s", "2m").Replace(yaml[1]),
		strings.NewReplacer("2s", "0s", "10s", "3s", "path: /}", "path: /missing}").Replace(yaml[1])}
	for _, step := range consoleSteps(page) {
		if name := regexp.MustCompile(`\S+\.yaml`).FindString(step.command); name != "" {
			step.command, files = strings.Replace(step.command, name, f.writeFile(name, files[0]), 1), files[1:]
		}
		if strings.Contains(step.command, " ls") { // a reader is slower than the fleet
			for _, pattern := range step.patterns {
				f.eventually(step.command, pattern)
			}
			continue
		}
		f.expect(step.code, "SIM00001\n", step.command, step.patterns...)
	}
	if len(files) > 0 {
		t.Errorf("the tutorial no longer uses the files %q", files)
	}
}
