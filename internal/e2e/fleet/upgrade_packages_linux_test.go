package fleet

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// The packages of the release candidate are built as olderVersion, and those of this tree as newerVersion.
const olderVersion, newerVersion = "0.0.0", "0.0.1"

// A running site goes from the packages of the release candidate to those of this tree, and back, as
// docs/how-to/upgrade-muster.md says. After each step it must still roll out a version and boot a machine.
// A change of the schema would make going back fail here, until this test also follows that part of the page.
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
	for _, step := range []func(dist, version string){u.changeServer, u.changeBooter, u.changeAgents} {
		step("/shared/dist", newerVersion)
		u.requireWorking()
	}
	u.addNode() // the older agent enrolls at the newer control plane
	for _, step := range []func(dist, version string){u.changeAgents, u.changeBooter, u.changeServer} {
		step("/shared/older", olderVersion)
		u.requireWorking()
	}

	stopProbe()
	counter.finish(t)
	u.cp1.await("muster status | grep 'Nothing needs attention'")
}

// releaseCandidate returns the commit that CONTRIBUTING.md names.
func releaseCandidate(t *testing.T) string {
	page, err := os.ReadFile("../../../CONTRIBUTING.md")
	if err != nil {
		t.Fatal(err)
	}
	match := regexp.MustCompile("release candidate is commit `([0-9a-f]+)`").FindSubmatch(page)
	if match == nil {
		t.Fatal("CONTRIBUTING.md names no release candidate")
	}
	return string(match[1])
}

// olderPackages returns a directory with the packages that the release candidate's own Makefile builds.
func olderPackages(t *testing.T) string {
	const built = "MUSTER_TEST_OLDER_PACKAGES" // tells the rerun in a namespace
	if dist := os.Getenv(built); dist != "" {
		return dist
	}
	source := t.TempDir()
	hosttest.Run(t, exec.Command("git", "clone", "--quiet", "--shared", "--no-checkout", "../../..", source))
	hosttest.Run(t, exec.Command("git", "-C", source, "checkout", "--quiet", releaseCandidate(t)))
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

// install is the page's command, with the consent that apt would ask for.
const install = "apt-get install --yes --allow-downgrades "

func (u *packageUpgrade) changeServer(dist, version string) {
	defer u.requireUndisturbed()()
	u.cp1.sh(strings.Replace(u.page.block("systemctl restart musterd"), "apt-get install ./", install+dist+"/", 1))
	u.cp1.sh("muster admin replicas | grep running | grep -F " + version)
}

func (u *packageUpgrade) changeBooter(dist, version string) {
	u.booter.sh(install + dist + "/muster_*.deb; systemctl restart muster-booter")
	u.waitUntil("the booter runs "+version, func() bool {
		booters, _ := u.Admin.Booters(u.Context())
		return len(booters) == 1 && booters[0].Version == version
	})
}

func (u *packageUpgrade) changeAgents(dist, version string) {
	defer u.requireUndisturbed()()
	u.cp1.write("/root/agent.yaml", strings.NewReplacer("1.2.0", version, "30s", "3s").Replace(u.page.block("module: agent")))
	u.cp1.sh("muster image agent add " + dist + "; muster module add agent.yaml --wait --timeout 10m")
	for _, h := range u.nodes {
		if running := h.detail().Link.Version; running != version {
			u.Errorf("%s runs the agent %s, want %s", h.name, running, version)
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
