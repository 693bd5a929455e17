package cli

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/shipped"
)

// TestGitHowTo writes the page's files and runs its commands, in order. In the output
// shown, a line with three dots stands for any lines.
func TestGitHowTo(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/how-to/manage-a-fleet-from-git.md")
	if err != nil {
		t.Fatal(err)
	}
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.addNode("SIM00002", "web2")
	commands := 0
	for _, block := range regexp.MustCompile("(?s)```(yaml|console)\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		if block[1] == "yaml" {
			name, _, _ := strings.Cut(strings.TrimPrefix(block[2], "# "), "\n")
			if err := os.MkdirAll(filepath.Join(f.dir, filepath.Dir(name)), 0o755); err != nil {
				t.Fatal(err)
			}
			f.writeFile(name, block[2])
			continue
		}
		for _, step := range strings.Split("\n"+block[2], "\n$ ")[1:] {
			command, want, _ := strings.Cut(step, "\n")
			args := strings.Fields(command)
			if commands++; args[0] == "rm" {
				if err := os.Remove(filepath.Join(f.dir, args[1])); err != nil {
					t.Fatal(err)
				}
				continue
			}
			var out bytes.Buffer
			e := f.newEnv("")
			e.stdout, e.stderr, e.abs = &out, &out, func(p string) string { return filepath.Join(f.dir, strings.TrimPrefix(p, f.dir)) }
			code := run(t.Context(), e, args[1:])
			pattern := strings.ReplaceAll(regexp.QuoteMeta(strings.TrimSpace(want)+"\n"), "\\.\\.\\.\n", "(.*\n)*")
			fails := strings.Contains(want, "error:") || strings.Contains(want, "[y/N]")
			if got := strings.ReplaceAll(out.String(), " \n", "\n"); !regexp.MustCompile("^"+pattern+"$").MatchString(got) || fails != (code != exitOK) {
				t.Fatalf("%s: exit code %d, output:\n%s\nwant:\n%s", command, code, got, want)
			}
		}
	}
	if commands < 9 {
		t.Errorf("ran only %d commands", commands)
	}
}

func TestHarmfulChangesNeedConfirmation(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.addNode("SIM00002", "web2")
	const wait = " --wait --timeout 2m"
	f.succeed("node label --selector state=in_service --yes role=web")
	f.succeed("module add " + f.moduleFile("web", "each_node: true, where: {role: web}") + wait)

	typo := f.moduleFile("web", "each_node: true, where: {role: wbe}")
	const impact = `module web would match no node and lose 2 of 2 placements \(on web1, web2\)`
	f.succeed("module add --dry-run "+typo, impact)
	f.expect(exitFailed, "", "module add "+typo, impact, "nothing was changed", "use --yes")
	f.expect(exitFailed, "n\n", "module add "+typo, "nothing was changed")
	var problem api.Problem
	_, _, stderr := f.runCommand("", "module add -o json "+typo)
	if err := json.Unmarshal([]byte(stderr[strings.Index(stderr, "{"):]), &problem); err != nil || len(problem.Impacts) != 1 {
		t.Errorf("-o json printed no impact (%v): %s", err, stderr)
	}
	f.succeed("module add --store-only "+typo, "version 2 is stored")
	f.expect(exitFailed, "", "module set-desired web 2", impact)
	f.expect(exitFailed, "2\n", "node label --selector role=web role-", impact)
	f.succeed("node ls --label role=web", "web1", "web2")
	f.succeed("module show web", `web +1 +yes`)

	f.expect(exitUsage, "", "module add --dry-run "+f.moduleFile("web", "replicas: 1"), "use a different module name")
	f.expect(exitUsage, "", "module add "+f.moduleFile("pin", "pinned: [web1]"), "no node in the fleet has the ID web1")

	db := f.writeFile("db.yaml", `{module: db, after: [web], place: {replicas: 2}, health: {port: 80, caught_up: /}, resources: [{directory: {path: "/srv/{{ placement.name }}"}}]}`)
	f.succeed("module add " + db + wait)
	f.expect(exitConflict, "", "module rm web --yes", "db depends on it")
	f.expect(exitFailed, "", "module rm db --yes", "abandon the data there", "use --yes --abandon-data db")
	f.expect(exitFailed, "", "module rm db --yes --abandon-data web", "nothing was changed")
	f.expect(exitFailed, "y\n", "module rm db", "is not the name of module db")
	f.expect(exitOK, "db\n", "module rm db"+wait)
	f.succeed("module set-desired db 1"+wait, "module db returns to its data: db-1 on web[12], db-2 on web[12]")
	f.succeed("rollout status db -o json", `"name": "db-1"`, `"progress": "verified"`) // so --wait has seen the placements
	f.succeed("module rm db --yes --abandon-data db" + wait)
	f.expect(exitOK, "y\n", "module rm web"+wait, "lose 2 of 2 placements")
	f.succeed("blueprint disable --reason test")
	f.succeed("module set-desired web 1", "module web starts empty", "planning was paused")
}

func TestExportAppliesWithoutChanges(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 0)
	for _, name := range shipped.Names() {
		m, err := readShipped(name)
		if err != nil {
			t.Fatal(err)
		}
		for _, secret := range m.Secrets() {
			f.expect(exitOK, "value\n", "secret set "+secret)
		}
	}
	f.succeed("apply -f ../domain/shipped -f "+f.writeFile("x.yaml", `expected_machine: {serial: "0123", macs: ["52:54:00:12:34:56"], rack: "1"}`), `\+ module chrony`)
	for _, format := range []string{"yaml", "json"} {
		f.expect(exitOK, f.succeed("export -o "+format), "apply -f - --prune -o json", `"changes": \[\]`)
		f.expect(exitOK, f.succeed("module show chrony -o "+format), "module add -", "no changes")
	}
	dir := filepath.Join(f.dir, "out")
	f.succeed("export --dir " + dir)
	f.succeed("apply --prune -f "+dir, "^no changes\n")
	f.expect(exitUsage, "", "export --dir "+dir, "already contains")
	f.expect(exitUsage, "", "apply --prune -f "+dir+" -f "+t.TempDir(), "contains no YAML or JSON documents")

	const other = "expected_machine: {serial: OTHER}"
	f.expect(exitFailed, other, "apply -f - --prune", "- expected_machine 0123", "nothing was changed")
	f.expect(exitOK, other, "apply -f - --prune --yes", "1 added, 0 changed, 1 removed")
}
