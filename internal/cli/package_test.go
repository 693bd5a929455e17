package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestUpgradeAgentsHowTo runs the guide's commands on simulated nodes.
// TestUpgradedFromFleetForReal, in package host, installs real packages with the same module.
func TestUpgradeAgentsHowTo(t *testing.T) {
	t.Parallel()
	page := readPage(t, "how-to/upgrade-agents.md")
	f := newWebNodes(t)
	dist := filepath.Join(f.dir, "dist")
	if err := os.Mkdir(dist, 0o755); err != nil {
		t.Fatal(err)
	}
	f.succeed("package ls", "no packages found")
	f.expect(exitUsage, "", "package add "+dist, "contains none")
	for _, name := range []string{"muster-host_1.2.0_amd64.deb", "muster-host-1.2.0-1.x86_64.rpm", "muster-host-1.2.0-1-x86_64.pkg.tar.zst", "muster-host-1.2.0-linux-amd64.tar.gz", "muster_1.2.0_amd64.deb"} {
		f.writeFile("dist/"+name, name)
	}
	f.writeFile("dist/SHA256SUMS", strings.Repeat("0", 64)+"  muster-host_1.2.0_amd64.deb\n")
	f.expect(exitFailed, "", "package add "+dist, "muster-host_1.2.0_amd64.deb: it does not match SHA256SUMS")
	utf16 := strings.Join(strings.Split(strings.Repeat("0", 64)+"  muster-host_1.2.0_amd64.deb\r\n", ""), "\x00") + "\x00"
	f.writeFile("dist/SHA256SUMS", "\xff\xfe"+utf16)
	f.expect(exitFailed, "", "package add "+dist, "muster-host_1.2.0_amd64.deb: it does not match SHA256SUMS")
	f.succeed("package ls", "no packages found")
	f.writeFile("dist/SHA256SUMS", "")

	old := f.writeFile("muster-host_1.1.0_amd64.deb", "old")
	f.succeed("package add " + old)
	f.succeed("package add "+old, "already uploaded")
	f.writeFile("muster-host_1.1.0_amd64.deb", "rebuilt")
	f.expect(exitConflict, "", "package add "+old, "already exists with other content")

	module := f.writeFile("agent.yaml", strings.Replace(page.Blocks("yaml")[0], "30s", "0s", 1))
	for _, step := range consoleSteps(page) {
		f.expect(step.code, "", strings.NewReplacer("agent.yaml", module, " dist", " "+dist).Replace(step.command), step.patterns...)
	}
	f.expect(exitNotFound, "", "package rm 1.1.0 --yes", "no package of version 1.1.0")
}
