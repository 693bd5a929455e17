package packages

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/turncheck"
	"muster.internal/internal/host/driver/packages/packagetest"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// A patchHost carries out the instructions of one rollout.
type patchHost struct {
	*testing.T
	packages    *Driver
	instruction api.Order
	declaration resource.Declaration
	image       string
	mirrorDown  atomic.Bool
}

func newPatchHost(t *testing.T, p *Driver) *patchHost {
	return &patchHost{T: t, packages: p, instruction: api.Order{Rollout: "first"}}
}

// newAptPatchHost returns a host with these packages installed, whose only source is a security archive on a web server.
func newAptPatchHost(t *testing.T, controls ...string) *patchHost {
	p, root := newAptFixture(t)
	p.environment = append(p.environment, "DPKG_FORCE=script-chrootless,unsafe-io") // for a repair, which runs without apt
	h := newPatchHost(t, p)
	files := http.FileServer(http.Dir(root + "/repo"))
	mirror := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Del("If-Modified-Since"); h.mirrorDown.Load() {
			http.Error(w, "down", http.StatusServiceUnavailable)
			return
		}
		files.ServeHTTP(w, r)
	}))
	t.Cleanup(mirror.Close)
	packagetest.WriteBelow(t, root, map[string]string{
		"etc/apt/sources.list":      "deb [trusted=yes] " + mirror.URL + " ./\n",
		"etc/apt/apt.conf.d/direct": "Acquire::http::Proxy \"DIRECT\";\nAcquire::Retries \"0\";\n",
	})
	h.offer(controls...)
	packagetest.MustRefresh(t, p)
	if out, err := p.run(managers["apt"], append(managers["apt"].installCommand(packageRule{}), "?not(?installed)?not(?virtual)")); err != nil {
		t.Fatal(err, out)
	}
	return h
}

// offer replaces the packages of the security archive.
func (h *patchHost) offer(controls ...string) {
	hosttest.Sh(h.T, "rm -f "+h.packages.root+"/repo/*")
	packagetest.OfferDebs(h.T, h.packages.root, controls...)
	hosttest.Sh(h.T, "cd "+h.packages.root+"/repo && "+
		`printf 'Label: Debian-Security\nDate: Thu, 01 Jan 2026 00:00:00 UTC\nSHA256:\n %s %s Packages\n' $(sha256sum <Packages | cut -c-64) $(wc -c <Packages) >Release`)
}

func (h *patchHost) expectPackages(want string) {
	h.Helper()
	packagetest.ExpectInstalled(h.T, h.packages, want)
}

func (h *patchHost) pin(name, version string) {
	h.declaration.Resources = append(h.declaration.Resources, resource.Resource{Package: &resource.Package{Name: name, Version: version}})
}

// do carries out a stage in a new driver, as a restarted agent would.
func (h *patchHost) do(stage api.OrderStage) api.OrderResult {
	h.instruction.Stage = stage
	p := Driver{name: h.packages.name, root: h.packages.root, environment: h.packages.environment}
	return p.WithImage(h.image).Patch(h.instruction, &h.declaration)
}

func (h *patchHost) succeed(stage api.OrderStage) api.OrderResult {
	h.Helper()
	r := h.do(stage)
	if r.Error != "" || r.Sources == "" {
		h.Fatalf("%s: %+v", stage, r)
	}
	return r
}

func (h *patchHost) fail(stage api.OrderStage, words ...string) {
	h.Helper()
	r := h.do(stage)
	for _, w := range words {
		if !strings.Contains(r.Error, w) {
			h.Fatalf("%s: %q is not in the error of %+v", stage, w, r)
		}
	}
}

// complete prepares and installs, and compares the installed packages.
func (h *patchHost) complete(want string) api.OrderResult {
	h.Helper()
	if r := h.succeed(api.OrderPrepare); !r.NeedsTurn {
		h.Fatalf("it needs no turn: %+v", r)
	}
	r := h.succeed(api.OrderInstall)
	h.expectPackages(want)
	return r
}

func (h *patchHost) read(name string) string {
	text, _ := os.ReadFile(filepath.Join(h.packages.root, name))
	return string(text)
}

// reboot does to the files what a reboot would.
func (h *patchHost) reboot() { hosttest.Sh(h.T, "rm -rf "+h.packages.root+"/run/*") }

const installedReason = "updates were installed since the last boot"

func deb(name, version string, fields ...string) string {
	return strings.Join(append([]string{"Package: " + name, "Version: " + version}, fields...), "\n")
}

func TestAptPatchInstallsWhatWasPrepared(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("lib", "1"), deb("meta", "1"), deb("pinned", "1"), deb("needs-pinned", "1"), deb("muster-host", "1"))
	root := h.packages.root
	if r := h.succeed(api.OrderPrepare); r.NeedsTurn || r.Updates != 0 {
		t.Fatalf("without updates: %+v", r)
	}
	hosttest.Sh(t, "APT_CONFIG="+root+"/apt.conf apt-mark auto lib && echo mine >"+root+"/etc/lib.conf")
	h.offer(deb("lib", "2", "#!/bin/sh", `echo "online$SYSTEMD_OFFLINE" >>$DPKG_ROOT/ran; touch $DPKG_ROOT/run/reboot-required`),
		deb("meta", "2", "Depends: new"), deb("new", "1"), deb("pinned", "2"), deb("needs-pinned", "2", "Depends: pinned (>= 2)"), deb("muster-host", "2"))
	h.pin("pinned", "1")
	h.instruction.Rollout, h.image = "second", "debian-1"
	r := h.succeed(api.OrderPrepare)
	const skipped = "the kernel (it comes from image debian-1; rebuild that, and add --image), muster-host (muster has its own upgrade procedure), " +
		"pinned (declared at 1), needs-pinned (it would change a declared package)"
	if fmt.Sprint(r.Versions) != "map[lib:2 meta:2]" || r.Skipped != skipped {
		t.Fatalf("%+v", r)
	}
	h.expectPackages("lib=1 meta=1 muster-host=1 needs-pinned=1 pinned=1")

	// The mirror moves on, the system's lists follow, and then it goes down.
	h.offer(deb("lib", "3"), deb("meta", "3"))
	packagetest.MustRefresh(t, h.packages)
	h.mirrorDown.Store(true)
	for range 2 {
		r := h.complete("lib=2 meta=2 muster-host=1 needs-pinned=1 new=1 pinned=1")
		if r.Updates != 2 || r.Reboot != "/run/reboot-required exists; "+installedReason {
			t.Errorf("%+v", r)
		}
	}
	if ran, conf := h.read("ran"), h.read("etc/lib.conf"); ran != "online\n" || conf != "mine\n" {
		t.Errorf("the script ran with %q, and the configuration is %q", ran, conf)
	}
	if auto := hosttest.Run(t, exec.Command("apt-mark", "showauto"), h.packages.environment...); auto != "lib\nnew\n" {
		t.Errorf("automatically installed: %q", auto)
	}
	if left := h.packages.glob(patchers["apt"].dir + "/*"); len(left) != 1 {
		t.Errorf("left behind: %q", left)
	}

	h.fail(api.OrderVerify, "did not put the updates into effect")
	h.reboot()
	if h.succeed(api.OrderVerify); h.succeed(api.OrderPrepare).NeedsTurn {
		t.Error("the finished rollout asks for another turn")
	}
	hosttest.Sh(t, "rm -r "+root+"/"+patchers["apt"].dir)
	h.fail(api.OrderVerify, "its reboot undid its updates")

	h.instruction.Packages = []string{"linux"}
	h.fail(api.OrderPrepare, "cannot update its kernel", "--image")
}

// The machine that runs the test keeps its kernel, like a node whose boot loader ignores the new one.
func TestAptPatchOfKernelThatIsNotBooted(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("linux-image-amd64", "1", "Source: linux-signed-amd64 (1+1)"))
	newer := "9" + runningKernel()
	h.offer(deb("linux-image-amd64", "2", "#!/bin/sh", "mkdir $DPKG_ROOT/boot; touch $DPKG_ROOT/boot/vmlinuz-"+newer))
	h.instruction.Packages = []string{"linux"}
	if r := h.complete("linux-image-amd64=2"); r.Reboot != "kernel "+newer+" is installed; "+installedReason {
		t.Errorf("%+v", r)
	}
	for range 2 { // resuming the rollout tries again
		h.reboot()
		h.fail(api.OrderVerify, "instead of "+newer, "boot loader")
		if r := h.succeed(api.OrderInstall); r.Reboot != "kernel "+newer+" is installed" {
			t.Errorf("%+v", r)
		}
	}
	h.instruction.Rollout = "second"
	if r := h.succeed(api.OrderPrepare); r.NeedsTurn || !strings.Contains(r.Skipped, "kernel "+newer) {
		t.Errorf("another rollout must report the kernel, and not reboot for it: %+v", r)
	}
}

func TestAptPatchAfterDeclinedReboot(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"))
	h.offer(deb("app", "2"))
	h.instruction.NoReboot = true
	h.complete("app=2")
	h.instruction.Rollout = "second"
	if h.succeed(api.OrderPrepare).NeedsTurn || !h.packages.Collect().NeedsReboot() {
		t.Error("it must take no turn, and still need a reboot")
	}
	h.instruction = api.Order{Rollout: "third"}
	if r := h.complete("app=2"); r.Reboot != installedReason {
		t.Errorf("%+v", r)
	}
	h.reboot()
	if h.succeed(api.OrderVerify); h.packages.Collect().NeedsReboot() {
		t.Error("it needs another reboot")
	}
}

func TestAptPatchRebootsOnceForWhatEveryBootAsksFor(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"))
	ask := func() { packagetest.WriteBelow(t, h.packages.root, map[string]string{"run/reboot-required": ""}) }
	ask()
	if r := h.complete("app=1"); r.Reboot != "/run/reboot-required exists" {
		t.Errorf("%+v", r)
	}
	h.reboot()
	ask()
	h.succeed(api.OrderVerify)
	for _, rollout := range []string{"first", "second", "third"} {
		h.instruction.Rollout = rollout
		if r := h.succeed(api.OrderPrepare); r.NeedsTurn || !strings.Contains(r.Skipped, "/run/reboot-required") {
			t.Errorf("%s: %+v", rollout, r)
		}
	}
}

func TestAptScriptsCannotAsk(t *testing.T) {
	t.Parallel()
	const script = "#!/bin/sh\nif [ -t 0 ] || [ -t 1 ] || read answer || (: </dev/tty); then exit 1; fi"
	h := newAptPatchHost(t, deb("app", "1"))
	h.offer(deb("app", "2", script), deb("declared", "1", script))
	h.complete("app=2")
	packagetest.MustInstall(t, h.packages, "declared", "")
}

func TestAptPatchQuotesAFailedScript(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"))
	h.offer(deb("app", "2", "#!/bin/sh", "echo no such user >&2; exit 1"))
	h.fail(api.OrderInstall, "error processing package app", "after printing: no such user")
}

func TestAptPatchQuotesTheCauseBeforeAScriptsAdvice(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"))
	h.offer(deb("app", "2", "#!/bin/sh", "echo the disk is gone; echo; echo choose another; exit 1"))
	h.fail(api.OrderInstall, "after printing: the disk is gone choose another")
}

func TestAptPatchFollowsFixedVersions(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("a", "1", "Source: both"), deb("b", "2", "Source: both"), deb("c", "1"))
	h.offer(deb("a", "2", "Source: both"), deb("a", "4", "Source: both"), deb("b", "4", "Source: both"), deb("c", "2"))
	h.instruction.Packages = []string{"both"}
	h.instruction.Versions = map[string]string{"a": "5"}
	h.fail(api.OrderInstall, "offers a 4, but the rollout installs 5")
	h.instruction.Versions = map[string]string{"a": "3"}
	h.fail(api.OrderInstall, "moved on from a 3", "start another")
	h.instruction.Versions = map[string]string{"a": "2", "b": "2", "c": "2"}
	if r := h.complete("a=2 b=2 c=1"); r.Skipped != "b (its update is newer than this rollout)" {
		t.Errorf("%+v", r)
	}
}

func TestAptPatchLeavesOutWhatWasRemovedBeforeItsTurn(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"), deb("removed", "1"))
	h.offer(deb("app", "2"), deb("removed", "2"))
	h.succeed(api.OrderPrepare)
	hosttest.Sh(t, "dpkg --root="+h.packages.root+" --log=/dev/null --purge removed")
	if r := h.complete("app=2"); r.Updates != 1 || r.Skipped != "removed (not installed)" {
		t.Errorf("%+v", r)
	}
}

func TestAptPatchFailuresAndRetries(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"), deb("other", "1"))
	root := h.packages.root
	h.offer(deb("app", "2", "Conflicts: other"))
	h.fail(api.OrderPrepare, "would remove other")

	h.offer(deb("app", "2", "#!/bin/sh", "if rm $DPKG_ROOT/crash; then kill -9 $PPID; fi"))
	hosttest.Sh(t, "echo app hold | dpkg --root="+root+" --set-selections")
	h.fail(api.OrderPrepare, "a hold prevents the update of app", "apt-mark unhold")
	hosttest.Sh(t, "echo app install | dpkg --root="+root+" --set-selections")

	h.mirrorDown.Store(true)
	h.fail(api.OrderPrepare, "503", "check the node's gateway, resolver and mirror")
	h.mirrorDown.Store(false)

	packagetest.WriteBelow(t, root, map[string]string{"crash": ""})
	h.succeed(api.OrderPrepare)
	h.fail(api.OrderInstall, "dpkg did not finish", "the next attempt completes")

	// Another rollout finds the interrupted run, and completes it only in the node's turn.
	h.instruction.Rollout = "second"
	h.fail(api.OrderPrepare, "dpkg was interrupted", "resuming the rollout")
	h.instruction.Repair = true
	h.succeed(api.OrderPrepare)
	h.expectPackages("other=1")
	h.complete("app=2 other=1")

	hosttest.Sh(t, "rm "+root+"/repo/Release "+root+"/var/lib/apt/lists/*Release")
	if h.instruction.Rollout = "third"; !h.do(api.OrderPrepare).Unsupported {
		t.Error("it claims to install security updates without a source of them")
	}
}

// dnf and small file systems need a mount namespace.
func TestPatchForReal(t *testing.T) {
	testbed.Part(t, "drivers")
	hosttest.RequirePrograms(t, "dnf", "rpmbuild", "createrepo_c")
	const mounts = `ip link set lo up && mount --make-rprivate / && for d in /var/lib/rpm /root/.rpmdb /var/lib/dnf /var/cache /etc/yum.repos.d /etc/opt /opt /run; do
mkdir -p $d && mount -t tmpfs tmpfs $d || exit 1; done; exec "$@"`
	inside := exec.Command("sh", "-c", mounts, "sh", os.Args[0], "-test.run", "^TestPatchInside$", "-test.v")
	inside.Env = append(os.Environ(), "MUSTER_INSIDE=1")
	inside.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWNET}
	out, err := inside.CombinedOutput()
	if err != nil || !strings.Contains(string(out), "--- PASS: TestPatchInside") {
		t.Errorf("%v", err)
	}
	t.Logf("%s", out)
}

func TestPatchInside(t *testing.T) {
	if os.Getenv("MUSTER_INSIDE") == "" {
		testbed.RunsElsewhere(t, "inside the namespace that TestPatchForReal makes")
	}
	t.Run("apt with a full disk", func(t *testing.T) {
		h := newAptPatchHost(t, deb("app", "1"))
		h.offer(deb("app", "2"))
		dirs := map[api.OrderStage]string{api.OrderPrepare: "/var/lib/apt", api.OrderInstall: "/etc"}
		// The order matters, because lists that are already up to date need no space.
		for _, stage := range []api.OrderStage{api.OrderPrepare, api.OrderInstall} {
			dir := h.packages.root + dirs[stage]
			hosttest.Sh(t, fmt.Sprintf("cp -a %s /opt/copy && mount -t tmpfs -o size=16m tmpfs %[1]s && cp -aT /opt/copy %[1]s && rm -r /opt/copy", dir))
			t.Cleanup(func() { hosttest.Sh(t, "umount "+dir) })
			hosttest.Sh(t, "! cat /dev/zero >"+dir+"/filler")
			h.instruction.Rollout = string(stage)
			h.fail(stage, "a disk is full", "free some space")
			hosttest.Sh(t, "rm "+dir+"/filler")
		}
		h.instruction.Repair = true
		h.complete("app=2")
	})
	t.Run("apt with a full /boot", func(t *testing.T) {
		h := newAptPatchHost(t, deb("linux-image-amd64", "1"))
		boot, newer := h.packages.root+"/boot", "9"+runningKernel()
		hosttest.Sh(t, "mkdir "+boot+" && mount -t tmpfs -o size=2m tmpfs "+boot)
		t.Cleanup(func() { hosttest.Sh(t, "umount "+boot) })
		h.offer(deb("linux-image-amd64", "2", "#!/bin/sh", "cd "+boot+"; touch vmlinuz-"+newer+"; cat /dev/zero >initrd.img-"+newer+"; true"))
		h.succeed(api.OrderInstall)
		expectFaults := func(want string) {
			t.Helper()
			var c turncheck.Check
			h.packages.CheckKernel(&c)
			got := strings.Join(display.RequirementFaults(c.Requirements), "; ")
			if !strings.Contains(got, want) || want == "" && got != "" {
				t.Errorf("got the faults %q, want %q", got, want)
			}
		}
		expectFaults("its file system is full")

		// A file that can be read is complete, and the patch that removes old kernels must not halt for it.
		h.inRoot("mkdir -p usr/bin && ln -s /bin/true usr/bin/lsinitramfs")
		expectFaults("")
	})
	t.Run("dnf", testDnfPatch)
}

// offerFixes adds packages to dnf's repository, each as NAME VERSION and further lines of its spec. An
// advisory covers all but those named plain.
func offerFixes(t *testing.T, specs ...string) {
	t.Helper()
	advisory := `<updates><update type="security" status="stable" from="test" version="1"><id>SA-1</id><pkglist><collection>`
	for _, spec := range specs {
		head, rest, _ := strings.Cut(spec, "\n")
		name, version, _ := strings.Cut(head, " ")
		tags, script, _ := strings.Cut(rest, "%post")
		packagetest.WriteBelow(t, "/opt", map[string]string{"spec": fmt.Sprintf("Name: %s\nVersion: %s\nRelease: 1\nSummary: a test\nLicense: none\nBuildArch: noarch\n%s\n%%description\na test\n"+
			"%%install\nmkdir -p %%buildroot/etc/opt\necho %[2]s >%%buildroot/etc/opt/%[1]s.conf\n%%files\n%%config /etc/opt/%[1]s.conf\n%%post -p <lua>\n%[4]s\n", name, version, tags, script)})
		hosttest.Sh(t, "rpmbuild -bb --define '_topdir /opt/build' --define '_rpmdir /opt/repo' /opt/spec")
		if name != "plain" {
			advisory += fmt.Sprintf(`<package name=%q version=%q release="1" arch="noarch"/>`, name, version)
		}
	}
	packagetest.WriteBelow(t, "/opt", map[string]string{"updateinfo.xml": advisory + "</collection></pkglist></update></updates>"})
	hosttest.Sh(t, "createrepo_c -q /opt/repo && modifyrepo_c /opt/updateinfo.xml /opt/repo/repodata")
}

func testDnfPatch(t *testing.T) {
	h := newPatchHost(t, &Driver{name: "dnf", root: "/"})
	packagetest.WriteBelow(t, "/run", map[string]string{"systemd/container": ""}) // hides this machine's kernels
	files := http.FileServer(http.Dir("/opt/repo"))
	mirror := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if h.mirrorDown.Load() {
			r.URL.Path = "/missing"
		}
		files.ServeHTTP(w, r)
	}))
	defer mirror.Close()
	repo := "[test]\nname=test\nbaseurl=" + mirror.URL + "\nproxy=_none_\ngpgcheck=0\nskip_if_unavailable=True\n"
	configure := func(more string) {
		packagetest.WriteBelow(t, "/etc/yum.repos.d", map[string]string{"test.repo": repo + more})
	}
	configure("")
	offerFixes(t, "lib 1", "plain 1", "pinned 1", "user 1")
	hosttest.Sh(t, "rpm -i /opt/repo/noarch/*.rpm && echo mine >/etc/opt/lib.conf")
	offerFixes(t, "lib 2\nRequires: new\n%post io.open('/opt/ran', 'a'):write(os.getenv('SYSTEMD_OFFLINE') or 'online'):close()",
		"new 1", "plain 2", "pinned 2", "user 2\nRequires: pinned >= 2")
	h.pin("pinned", "1-1")

	configure("excludepkgs=lib\n")
	h.fail(api.OrderPrepare, "a hold prevents the update of lib", "excludepkgs")
	configure("")
	h.mirrorDown.Store(true)
	h.fail(api.OrderPrepare, "mirror")
	h.mirrorDown.Store(false)
	hosttest.Sh(t, "mount -o remount,size=1m /var/lib/dnf && ! cat /dev/zero >/var/lib/dnf/filler")
	h.fail(api.OrderPrepare, "a disk is full")
	hosttest.Sh(t, "rm /var/lib/dnf/filler && mount -o remount,size=100m /var/lib/dnf && rpm -i --justdb --force /opt/repo/noarch/plain-2*")
	h.fail(api.OrderPrepare, "rpm was interrupted", "dnf remove --duplicates")
	hosttest.Sh(t, "rpm -e --justdb plain-2")

	r := h.succeed(api.OrderPrepare)
	if fmt.Sprint(r.Versions) != "map[lib:2-1]" || r.Skipped != "pinned (declared at 1-1), user (it would change a declared package)" {
		t.Fatalf("%+v", r)
	}
	offerFixes(t, "lib 3\nObsoletes: plain")
	packagetest.MustRefresh(t, h.packages)
	h.mirrorDown.Store(true)
	h.complete("lib=2-1 new=1-1 pinned=1-1 plain=1-1 user=1-1")
	h.succeed(api.OrderInstall)
	ran, conf, theirs := h.read("opt/ran"), h.read("etc/opt/lib.conf"), h.read("etc/opt/lib.conf.rpmnew")
	if ran != "online" || conf != "mine\n" || theirs != "2\n" {
		t.Errorf("the script ran with %q, the configuration is %q, and the package's is %q", ran, conf, theirs)
	}

	h.mirrorDown.Store(false)
	h.instruction = api.Order{Rollout: "second"}
	h.fail(api.OrderPrepare, "would remove plain")
	h.instruction.Packages = []string{"plain"}
	h.complete("lib=2-1 new=1-1 pinned=1-1 plain=2-1 user=1-1")

	offerFixes(t, "new 2\nRequires: missing")
	h.instruction = api.Order{Rollout: "third", Patch: api.Patch{Packages: []string{"new"}}}
	if r := h.succeed(api.OrderPrepare); r.Updates != 0 || !strings.HasPrefix(r.Skipped, "new (kept back; see dnf upgrade") {
		t.Errorf("with a missing dependency: %+v", r)
	}
}

func TestPatchOutlastsTheLimitForOnePackage(t *testing.T) {
	r := patchRun{Driver: &Driver{root: t.TempDir(), timeout: time.Nanosecond}, manager: managers["apt"]}
	if _, err := r.run(r.manager, []string{"true"}); err == nil {
		t.Error("an ordinary command outlasted the limit")
	}
	if _, err := r.runScripts([]string{"true"}); err != nil {
		t.Error(err)
	}
}
