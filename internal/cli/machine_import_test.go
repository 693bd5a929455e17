package cli

import (
	"os"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
)

// TestImportHowTo runs the page's import commands on its tables.
func TestImportHowTo(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/how-to/add-many-machines.md")
	if err != nil {
		t.Fatal(err)
	}
	imports, _, _ := strings.Cut(string(text), "## Warn about")
	page, f := testbed.Page{Text: imports}, newTestFleet(t, 1)
	var paths []string
	for i, name := range []string{"machines.csv", "netbox.csv", "assets.csv"} {
		paths = append(paths, name, f.writeFile(name, page.Blocks("csv")[i]))
	}
	inTempDir := strings.NewReplacer(paths...)
	for line := range strings.Lines(strings.Join(page.Blocks("sh"), "")) {
		f.succeed(inTempDir.Replace(strings.TrimPrefix(line, "muster ")))
	}
	for _, step := range strings.Split("\n"+strings.Join(page.Blocks("console"), ""), "\n$ muster ")[1:] {
		command, want, _ := strings.Cut(step, "\n")
		code, stdout, stderr := f.runCommand("", inTempDir.Replace(command))
		for line := range strings.Lines(want) {
			if code != exitOK || !strings.Contains(stdout+stderr, strings.TrimSpace(line)) {
				t.Errorf("muster %s: exit code %d, no line %q in\n%s%s", command, code, line, stdout, stderr)
			}
		}
	}
	f.succeed("machine show app1", `7XK1Q93`, `rack=Rack-12`)
	f.succeed("machine show cache1", `9ZT4R11`, `24:6e:96:aa:bb:21`, `site=North-Hall`)
	f.expect(exitUsage, "serial,hostnmae\nA1,a\n", "machine import -", `did you mean hostname`)
	f.expect(exitUsage, "", "machine import - --map Name=host", `COLUMN=FIELD`)

	f.addNode("SIM00001", "web1")
	f.expect(exitConflict, "", "node rename web1 app1", `reserved`)
	f.succeed("node rename web1 web2", `\(web1\): renamed to web2`)
	f.succeed("machine show web2", `SIM00001`)
}
