package fleet

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// The packages of the base of compatibility are built as olderVersion, and those of this tree as newerVersion.
const olderVersion, newerVersion = "0.0.0", "0.0.1"

// A running site goes from the packages of the base of compatibility to those of this tree, as
// docs/how-to/upgrade-muster.md says. After each step it must still roll out a version and boot a machine.
func TestUpgradePackagesForReal(t *testing.T) {
	testbed.Part(t, "upgrade")
	root, older := siteDebian(t), olderPackages(t) // while the network is still available
	downloadPackager(t)
	if !inNamespace(t) {
		return
	}
	u := &packageUpgrade{packagedSite: newPackagedSite(t, root), page: readHowTo(t, "upgrade-muster.md")}
	hosttest.Run(t, exec.Command("cp", "-r", older, u.shared+"/older"))
	u.build()
	stopProbe, counter := u.requireMinimum("7000", 2), u.startCounter(u.nodes[0].node)

	u.cp1.sh("age-keygen | age-keygen -y >/etc/muster/backup.pub")
	u.cp1.sh(readHowTo(t, "back-up-and-restore.md").block("/var/backups/muster-$(date"))
	enrollOlderAgent := func() { u.addNode() }
	for _, step := range []func(){u.upgradeServer, u.upgradeBooter, enrollOlderAgent, u.upgradeAgents} {
		step()
		u.requireWorking()
	}

	stopProbe()
	counter.finish(t)
	u.cp1.await("muster status | grep 'Nothing needs attention'")
}

// olderPackages returns a directory with the packages that the base's own Makefile builds.
func olderPackages(t *testing.T) string {
	const built = "MUSTER_TEST_OLDER_PACKAGES" // tells the rerun in a namespace
	if dist := os.Getenv(built); dist != "" {
		return dist
	}
	source := t.TempDir()
	hosttest.Run(t, exec.Command("git", "clone", "--quiet", "--shared", "--no-checkout", "../../..", source))
	hosttest.Run(t, exec.Command("git", "-C", source, "checkout", "--quiet", baseCommit(t)))
	hosttest.Run(t, exec.Command("make", "-C", source, "deb", "VERSION="+olderVersion))
	t.Setenv(built, source+"/dist")
	return source + "/dist"
}

// A packageUpgrade is a site with a booter, which starts with the older packages.
type packageUpgrade struct {
	*packagedSite
	page    *howTo
	release int // of the module web
}

func (u *packageUpgrade) build() {
	u.dist, u.guide = "/shared/older", readPage(u.T, "how-to/run-in-production.md", "how-to/run-several-replicas.md")
	u.startServer()
	for range 3 {
		u.addNode()
	}
	// The first node doubles as a machine that asks the booter for its boot files.
	u.booter, u.agent = u.addServer("muster_*.deb"), u.nodes[0]
	hosttest.Run(u.T, exec.Command("ip", "link", "add", "eno2", "netns", u.booter.leader, "type", "veth", "peer", "name", "eno2", "netns", u.agent.leader))
	u.booter.sh("ip addr add 10.77.0.1/24 dev eno2; ip link set eno2 up")
	u.agent.sh("ip link set eno2 up")
	u.writeImage()
	u.cp1.follow("muster image add")
	u.joinBooter("eno2", "10.77")
	u.requireWorking()
}

func (u *packageUpgrade) requireWorking() {
	u.release++
	u.awaitRollout("web", u.addModule(fmt.Sprintf(releasedModule, u.release)), api.RolloutCompleted)
	u.checkBootPorts()
}

// installNewer begins the page's command, with the consent that apt would ask for.
const installNewer = "apt-get install --yes /shared/dist/"

func (u *packageUpgrade) upgradeServer() {
	defer u.requireUndisturbed()()
	u.cp1.sh(strings.Replace(u.page.block("systemctl restart musterd"), "apt-get install ./", installNewer, 1))
	u.cp1.sh("muster admin replicas | grep running | grep -F " + newerVersion)
}

func (u *packageUpgrade) upgradeBooter() {
	u.booter.sh(installNewer + "muster_*.deb; systemctl restart muster-booter")
	u.waitUntil("the booter runs "+newerVersion, func() bool {
		booters, _ := u.Admin.Booters(u.Context())
		return len(booters) == 1 && booters[0].Version == newerVersion
	})
}

func (u *packageUpgrade) upgradeAgents() {
	defer u.requireUndisturbed()()
	u.cp1.write("/root/agent.yaml", strings.NewReplacer("1.2.0", newerVersion, "30s", "3s").Replace(u.page.block("module: agent")))
	u.cp1.sh("muster image agent add /shared/dist; muster module add agent.yaml --wait --timeout 10m")
	for _, h := range u.nodes {
		if running := h.detail().Link.Version; running != newerVersion {
			u.Errorf("%s runs the agent %s, want %s", h.name, running, newerVersion)
		}
	}
}

// requireUndisturbed returns a function that fails the test if a replica of web has restarted meanwhile.
func (u *packageUpgrade) requireUndisturbed() (check func()) {
	invocations := func() (ids []string) {
		for _, h := range u.nodes {
			ids = append(ids, h.invocation("web"))
		}
		return ids
	}
	before := invocations()
	return func() {
		if after := invocations(); !slices.Equal(after, before) {
			u.Errorf("a workload has restarted: the invocations were %q, and are %q", before, after)
		}
	}
}
