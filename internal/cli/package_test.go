package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
)

const debMagic = "!<arch>\n"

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
		ref, _ := api.ParsePackageName(name)
		f.writeFile("dist/"+name, packageMagic[ref.Format]+name)
	}
	f.writeFile("dist/SHA256SUMS", strings.Repeat("0", 64)+"  muster-host_1.2.0_amd64.deb\n")
	f.expect(exitFailed, "", "package add "+dist, "muster-host_1.2.0_amd64.deb: it does not match SHA256SUMS")
	utf16 := strings.Join(strings.Split(strings.Repeat("0", 64)+"  muster-host_1.2.0_amd64.deb\r\n", ""), "\x00") + "\x00"
	f.writeFile("dist/SHA256SUMS", "\xff\xfe"+utf16)
	f.expect(exitFailed, "", "package add "+dist, "muster-host_1.2.0_amd64.deb: it does not match SHA256SUMS")
	f.succeed("package ls", "no packages found")
	f.writeFile("dist/SHA256SUMS", "")

	old := f.writeFile("muster-host_1.1.0_amd64.deb", debMagic+"old")
	f.succeed("package add " + old)
	f.succeed("package add "+old, "already uploaded")
	f.writeFile("muster-host_1.1.0_amd64.deb", debMagic+"rebuilt")
	other := f.writeFile("muster-host_1.0.0_amd64.deb", debMagic)
	f.expect(exitConflict, "", "package add "+other+" "+old, "already exists with other content")
	f.expect(exitUsage, "", "package add "+other+" "+f.writeFile("muster-host_1.0.0_x86_64.deb", debMagic+"x"), "are different files")
	for _, content := range []string{"", "<html>Not Found</html>"} {
		f.expect(exitFailed, "", "package add "+other+" "+f.writeFile("muster-host_1.0.1_amd64.deb", content), "not in the format deb")
	}
	f.expect(exitNotFound, "", "package rm 1.0.0 --yes", "no package of version 1.0.0")

	module := f.writeFile("agent.yaml", strings.Replace(page.Blocks("yaml")[0], "30s", "0s", 1))
	for _, step := range consoleSteps(page) {
		f.expect(step.code, "", strings.NewReplacer("agent.yaml", module, " dist", " "+dist).Replace(step.command), step.patterns...)
	}
	f.expect(exitNotFound, "", "package rm 1.1.0 --yes", "no package of version 1.1.0")
}

func TestPackageInUseIsNotRemoved(t *testing.T) {
	t.Parallel()
	f := newWebNodes(t)
	for _, version := range []string{"1", "2", "3"} {
		f.succeed("package add " + f.writeFile("muster-host_"+version+"_amd64.deb", debMagic+version))
	}
	refused := func(version, user string) {
		t.Helper()
		f.expect(exitConflict, "", "package rm "+version+" --dry-run", "used by "+user)
		f.expect(exitConflict, "", "package rm "+version+" --yes", "used by "+user)
	}
	agent := func(version string) string {
		return `resources: [{package: {name: muster-host, version: "` + version + `"}, adopt: true, resolve: take}]`
	}
	addModule := func(version, rollout string) string {
		return "module add " + f.writeFile("agent.yaml", "module: agent\nplace: {each_node: true}\nrollout: {"+rollout+"}\n"+agent(version))
	}

	f.succeed("node declare web1 " + f.writeFile("own.yaml", agent("1")))
	refused("1", "the declaration of node .*web1")
	f.succeed("node declare web1 " + f.writeFile("own.yaml", agent("2")))
	f.succeed("package rm 1 --yes")
	f.succeed("node declare web1 " + f.writeFile("own.yaml", "resources: [{package: {name: curl}}]"))

	f.succeed(addModule("2", "min_healthy: 0s") + " --wait")
	refused("2", "module agent")
	f.succeed(addModule("3", "min_healthy: 5m"))
	f.eventually("rollout status agent", "1/3 updated")
	refused("2", "placement agent-")
	refused("3", "module agent")
}
