package fleet

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

// The modules of configure-servers.md and common-settings.md are added to two nodes. Each must have
// its effect, keep it through a reboot, and be undone as the guides say when it is removed.
func TestExamplesForReal(t *testing.T) {
	testbed.Part(t, "examples-debian12")
	testGuideExamples(t, "bookworm")
}

// As on Debian 12, each module of the guides must have its effect, keep it through a reboot, and be undone when it is removed.
func TestExamplesForRealOnDebian13(t *testing.T) {
	testbed.Part(t, "examples-debian13")
	testGuideExamples(t, "trixie")
}

// A setting is a module of common-settings.md, with shell commands for the nodes.
type setting struct {
	module  string
	prepare string // runs before the module is added
	effect  string // must succeed while the module is there
	removed string // must succeed after it is removed
}

var commonSettings = []setting{
	{
		module: "kernel",
		// A container cannot load a kernel module. Let systemd try anyway, and record what it asks for.
		prepare: `mkdir -p /etc/modprobe.d /etc/systemd/system/systemd-modules-load.service.d
			printf '[Unit]\nConditionCapability=\n' >/etc/systemd/system/systemd-modules-load.service.d/container.conf
			echo 'install br_netfilter touch /run/br_netfilter-requested' >/etc/modprobe.d/container.conf
			systemctl daemon-reload
			not grep -x 8192 /proc/sys/net/core/somaxconn`,
		effect:  `test -e /run/br_netfilter-requested; grep -x 8192 /proc/sys/net/core/somaxconn`,
		removed: `not test -e /etc/sysctl.d/90-site.conf; not test -e /etc/modules-load.d/site.conf`,
	},
	{
		module: "shared-files",
		// A container cannot mount NFS. This helper records its arguments, and mounts a tmpfs.
		prepare: `dpkg-divert --no-rename --add /sbin/mount.nfs; dpkg-divert --no-rename --add /usr/sbin/mount.nfs
			printf '#!/bin/sh\necho "$*" >/run/mount.nfs-arguments\nexec mount -t tmpfs "$1" "$2"\n' >/sbin/mount.nfs
			chmod +x /sbin/mount.nfs`,
		effect: `dpkg -s nfs-common; test "$(findmnt -no SOURCE /srv/shared)" = files.example.net:/export/shared
			grep vers=4.2 /run/mount.nfs-arguments | grep nosuid`,
		removed: `not findmnt /srv/shared`,
	},
	{
		module:  "sshd",
		effect:  `sshd -T | grep -x 'permitrootlogin no'`,
		removed: `systemctl is-active ssh; sshd -T | grep -x 'passwordauthentication yes'`,
	},
	{
		module:  "no-daily-upgrades",
		prepare: `systemctl enable --now apt-daily-upgrade.timer`,
		effect:  `not systemctl is-active apt-daily-upgrade.timer; systemctl start apt-daily-upgrade.timer 2>&1 | grep masked`,
		removed: `systemctl is-enabled apt-daily-upgrade.timer; systemctl is-active apt-daily-upgrade.timer`,
	},
	{
		module:  "archive-etc",
		effect:  `systemctl show --property=NextElapseUSecRealtime archive-etc.timer | grep 03:00:00`,
		removed: `not systemctl is-active archive-etc.timer; test -z "$(find /etc/systemd -name 'archive-etc*')"`,
	},
	{
		module: "record-packages",
		// A later module installs vendor-tool, so a second run would list it.
		effect:  `systemctl is-active record-packages; grep ^sudo /var/backups/first-packages; not grep vendor-tool /var/backups/first-packages`,
		removed: `not test -e /usr/local/sbin/record-packages`,
	},
	{
		module:  "vendor-tool",
		effect:  `dpkg-query --show vendor-tool | grep 1.4.2-1; apt-cache policy vendor-tool | grep 'Candidate: 1.4.2-1'`,
		removed: `dpkg -s vendor-tool; test -z "$(find /etc/apt -name 'vendor*')"`,
	},
}

// A guideRun is a reader who follows the two guides.
type guideRun struct {
	*exampleFleet
	guide *howTo
	ssh   *sshClient // for n1
}

func testGuideExamples(t *testing.T, release string) {
	f := startExampleFleet(t, release)
	if f == nil {
		return
	}
	f.n1.upstream = startUpstream(t, f.debian, release)
	f.n2.upstream = f.n1.upstream
	for _, m := range f.nodes() {
		m.useUpstream()
	}
	g := guideRun{
		exampleFleet: f,
		guide:        readPage(t, "how-to/configure-servers.md", "how-to/common-settings.md"),
		ssh:          &sshClient{exampleMachine: f.n1, dir: t.TempDir()},
	}

	f.step("basics", g.testBasics)
	for _, s := range commonSettings {
		f.step(s.module, func() { g.addSetting(s) })
	}
	f.step("logins", g.testHardenedLogins)
	f.step("exception", g.testException)
	f.step("reboot", g.testReboot)
	f.step("timer-fires", g.testTimerFires)
	f.step("refused-sysctl", g.testRefusedSysctl)
	f.step("failed-command", g.testFailedCommand)
	f.step("removal", g.testRemoval)
	g.guide.requireAllUsed()
}

// follow runs the block of the guides that contains text.
func (g guideRun) follow(text string) {
	g.Helper()
	g.shell(strings.NewReplacer("web1", "n1", "web2 ", "n2 ").Replace(g.guide.block(text)))
}

// saveModule saves a module of the guides as NAME.yaml, with pairs of strings replaced.
func (g guideRun) saveModule(name string, change ...string) {
	g.Helper()
	text := strings.NewReplacer(change...).Replace(g.guide.block("module: " + name + "\n"))
	g.save(name+".yaml", g.n1.withUpstreamChecksums(text))
}

func (g guideRun) testBasics() {
	expect.NoError(g.T, "os.WriteFile", os.WriteFile(filepath.Join(g.ssh.dir, "askpass"), []byte("#!/bin/sh\necho example\n"), 0o755))
	g.n1.script("useradd -m bob; echo bob:example | chpasswd")
	exampleKey := regexp.MustCompile(`ssh-ed25519 .*`).FindString(g.guide.block("module: basics"))
	g.saveModule("basics", exampleKey, g.ssh.newKey("laptop"))

	g.follow("muster machine label")
	g.follow("muster module add basics.yaml")
	g.follow("muster machine config report")
	g.ssh.wantLogin("alice", "laptop", "sudo -n id", "uid=0(root)")
	g.ssh.wantLogin("bob", "", "id", "(bob)")
	g.n2.script(`id alice; grep -x 'n2 is managed by muster.' /etc/motd`)
}

func (g guideRun) addSetting(s setting) {
	for _, m := range g.nodes() {
		m.script(s.prepare)
	}
	g.saveModule(s.module)
	g.shell("muster module add " + s.module + ".yaml --wait")
	for _, m := range g.nodes() {
		m.script(s.effect)
		m.wantSettled()
	}
}

func (g guideRun) testHardenedLogins() {
	g.ssh.wantLogin("bob", "", "id", "Permission denied (publickey)")
	g.ssh.wantLogin("alice", "laptop", "id", "(admins)")
}

// A value that is set for n2 alone overrides the kernel module's there, and leaves n1 as it was.
func (g guideRun) testException() {
	g.save("web2.yaml", g.guide.block(`somaxconn: "1024"`))
	g.follow("muster machine config set")
	g.n1.script("grep -x 8192 /proc/sys/net/core/somaxconn")
	g.n2.script("grep -x 1024 /proc/sys/net/core/somaxconn")
}

// The settings must return without the agent's help, so it stays stopped until they are checked.
func (g guideRun) testReboot() {
	g.n1.script("mv " + stateDir + "/credential /root/credential; systemctl stop muster-host")
	g.n1.awaitScript("mkdir -p /var/log/journal; journalctl --flush; echo last words | systemd-cat; journalctl | grep 'last words'")
	g.n1.powerOff()
	g.n1.powerOn()
	for _, s := range commonSettings {
		g.n1.script(s.effect)
	}
	g.n1.script("mv /root/credential " + stateDir + "/credential; systemctl start muster-host")
	g.n1.wantSettled()

	// muster did not ask for this reboot, so it is one that an operator has to explain.
	g.shell("muster machine logs n1 --previous --tail 1000 | grep 'last words'")
	// If the node's health is unchanged, the control plane stores its return with the next batch of connections.
	testbed.WaitForSuccess(g.T, "the history has the reboot", func() error {
		_, err := g.tryShell("muster machine history n1 | grep 'rebooted without a request'")
		return err
	})
}

func (g guideRun) testTimerFires() {
	g.saveModule("archive-etc", "OnCalendar=03:00", "OnCalendar=*:*:0/5\n      AccuracySec=1s")
	g.shell("muster module add archive-etc.yaml --wait")
	g.n1.awaitScript("tar -tzf /var/backups/etc.tar.gz etc/hostname; stat -c %a /var/backups/etc.tar.gz | grep -x 600")
}

// A value that the kernel refuses fails the rollout, and is taken out of the file again.
func (g guideRun) testRefusedSysctl() {
	g.saveModule("kernel", "{{ values.somaxconn }}", "many")
	g.wantRefusal("muster module add kernel.yaml --wait", "systemd-sysctl")
	for _, m := range g.nodes() {
		m.awaitScript("not grep many /etc/sysctl.d/90-site.conf; systemctl is-active systemd-sysctl")
	}
}

// A one-time command that fails also fails the rollout, and leaves no marker file that says it has run.
func (g guideRun) testFailedCommand() {
	g.saveModule("record-packages", "record-packages.done", "record-packages.again", "dpkg-query --show", "false")
	g.wantRefusal("muster module add record-packages.yaml --wait", "record-packages.service")
	for _, m := range g.nodes() {
		m.script("not test -e /var/lib/record-packages.again")
	}
}

func (g guideRun) testRemoval() {
	for _, s := range commonSettings {
		g.shell("muster module rm --yes " + s.module)
		g.n1.awaitScript(s.removed)
	}
	g.ssh.wantLogin("bob", "", "id", "(bob)")
	g.shell("muster module rm --yes basics")
	g.n1.awaitScript("not id alice; test -d /home/alice; grep Debian /etc/motd; dpkg -s sudo")
	g.waitUntil("the agent on n1 manages nothing", func() bool { return len(g.n1.applyAgain().Lines) == 0 })
}
