package packages

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/host/driver/packages/packagetest"
	"muster.internal/internal/host/hosttest"
)

// addArchive adds a package source, whose Release file has the given fields.
func addArchive(t *testing.T, root, name, release string, controls ...string) {
	t.Helper()
	packagetest.OfferDebs(t, root, controls...)
	hosttest.Sh(t, fmt.Sprintf(`cd %s && cp -r repo %s && : >repo/Packages && cd %[2]s && `+
		`printf '%s\nDate: Thu, 01 Jan 2026 00:00:00 UTC\nSHA256:\n %%s %%s Packages\n' $(sha256sum <Packages | cut -c-64) $(wc -c <Packages) >Release`,
		root, name, release))
	packagetest.WriteBelow(t, root, map[string]string{"etc/apt/sources.list.d/" + name + ".list": "deb [trusted=yes] copy:" + root + "/" + name + " ./\n"})
}

// setStatus gives an installed package another status in dpkg's database.
func (h *patchHost) setStatus(name, status string) {
	record := regexp.MustCompile(`(?m)^Package: ` + name + `\nStatus: .*`)
	text := record.ReplaceAllString(h.read("var/lib/dpkg/status"), "Package: "+name+"\nStatus: "+status)
	packagetest.WriteBelow(h.T, h.packages.root, map[string]string{"var/lib/dpkg/status": text})
}

func (h *patchHost) expectUpdates(want ...string) {
	h.Helper()
	packagetest.MustRefresh(h.T, h.packages)
	s := h.packages.Collect()
	var got []string
	for _, u := range s.Updates {
		got = append(got, strings.TrimSpace(fmt.Sprintf("%s %s security=%v %s", u.Name, u.Version, u.Security, u.Blocked)))
	}
	if d := cmp.Diff(want, got); d != "" {
		h.Fatalf("%+v\n%s", s.SoftwareSummary, d)
	}
}

func TestAptBlockedUpdates(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	h := newPatchHost(t, p)
	var installed []string
	for name := range strings.FieldsSeq("backported free half held kept partly phased pinned removes victim") {
		installed = append(installed, deb(name, "1"))
	}
	addArchive(t, root, "main", `Origin: Demo\nCodename: one`, installed...)
	packagetest.MustRefresh(t, p)
	if out, err := p.run(managers["apt"], append(managers["apt"].installCommand(packageRule{}), "?not(?installed)")); err != nil {
		t.Fatal(err, out)
	}
	addArchive(t, root, "updates", `Origin: Demo\nCodename: one-updates`, deb("partly", "2"), deb("phased", "2", "Phased-Update-Percentage: 0"))
	addArchive(t, root, "backports", `Codename: one-backports\nNotAutomatic: yes\nButAutomaticUpgrades: yes`, deb("backported", "2"))
	addArchive(t, root, "next", `Origin: Demo\nCodename: two`, deb("free", "9"), deb("pinned", "9"), deb("victim", "9"))
	addArchive(t, root, "fixes", `Origin: Demo\nCodename: one-security`, deb("free", "2"), deb("held", "2"), deb("kept", "2", "Depends: missing"),
		deb("partly", "3"), deb("pinned", "2"), deb("removes", "2", "Conflicts: victim"))
	packagetest.WriteBelow(t, root, map[string]string{"etc/apt/preferences.d/pins": "Package: *\nPin: release n=two\nPin-Priority: 50\n\n" +
		"Package: pinned\nPin: version 1\nPin-Priority: 1001\n\nPackage: partly\nPin: version 3\nPin-Priority: -1\n"})
	h.setStatus("held", "hold ok installed")
	h.setStatus("half", "install reinstreq half-installed")
	h.expectUpdates("free 2 security=true", "half 1 security=false half_installed", "held 2 security=true held", "kept 2 security=true kept_back",
		"partly 2 security=false", "partly 3 security=true outranked", "phased 2 security=false", "pinned 2 security=true outranked",
		"removes 2 security=true kept_back")
	if s := p.Collect(); s.BlockedUpdates != 6 || fmt.Sprint(s.SecurityBlocks) != "[held kept_back outranked]" {
		t.Errorf("%+v", s.SoftwareSummary)
	}

	h.setStatus("half", "install ok installed")
	h.instruction.Packages = []string{"free", "kept", "partly", "phased", "pinned"}
	r := h.complete("backported=1 free=2 half=1 held=1 kept=1 partly=2 phased=2 pinned=1 removes=1 victim=1")
	for _, want := range []string{"kept (kept back; see apt-get -s install kept",
		"partly, pinned (outranked by a pin or APT::Default-Release; see apt-cache policy partly"} {
		if !strings.Contains(r.Skipped, want) {
			t.Errorf("%q is not in %q", want, r.Skipped)
		}
	}

	packagetest.WriteBelow(t, root, map[string]string{"etc/apt/preferences.d/pins": "", "etc/apt/apt.conf.d/release": `APT::Default-Release "one";`})
	// apt prefers the default release only for the packages whose version it still has.
	h.expectUpdates("free 9 security=false", "held 2 security=true outranked", "kept 2 security=true outranked", "partly 3 security=true",
		"pinned 2 security=true outranked", "removes 2 security=true outranked")
}

func TestAptPatchIgnoresAPinThatAsksForADowngrade(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"), deb("pinned", "2"))
	h.offer(deb("app", "2"), deb("pinned", "1"))
	packagetest.WriteBelow(t, h.packages.root, map[string]string{"etc/apt/preferences.d/pins": "Package: pinned\nPin: version 1\nPin-Priority: 1001\n"})
	h.expectUpdates("app 2 security=true")
	h.complete("app=2 pinned=2")
}

// Kubernetes and NVIDIA publish such repositories.
func TestAptUpdatesFromARepositoryWithoutASuite(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"), deb("pinned", "1"))
	root := h.packages.root
	addArchive(t, root, "flat", "Label: flat", deb("app", "2"), deb("pinned", "2"))
	h.offer(deb("app", "2"))
	packagetest.WriteBelow(t, root, map[string]string{
		"etc/apt/sources.list.d/flat.list": "deb [trusted=yes] copy:" + root + "/flat/ /\n",
		"etc/apt/preferences.d/pins":       "Package: pinned\nPin: version 1\nPin-Priority: 900\n",
	})
	h.expectUpdates("app 2 security=true", "pinned 2 security=false outranked")
}

func TestAptPatchRepairsEveryStateOfDpkg(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"))
	resume := func(status string) {
		h.setStatus("app", status)
		h.instruction = api.Order{Rollout: status}
		h.fail(api.OrderPrepare, "interrupted at app (", "resuming the rollout")
		h.instruction.Repair = true
	}
	for _, status := range []string{"install reinstreq half-installed", "install ok half-installed", "hold reinstreq half-installed", "install ok unpacked",
		"install reinstreq unpacked", "install ok half-configured", "install reinstreq half-configured", "install ok triggers-pending\nTriggers-Pending: a"} {
		resume(status)
		h.complete("app=1")
	}

	h.setStatus("app", "install reinstreq half-installed")
	packagetest.MustInstall(t, h.packages, "app", "")

	h.offer(deb("app", "2")) // the mirror no longer has the unfinished version
	resume("install reinstreq half-installed")
	h.complete("app=2")

	resume("deinstall ok half-installed")
	h.fail(api.OrderInstall, "dpkg cannot finish app (half-installed)", "dpkg --remove --force-remove-reinstreq app")
	h.offer(deb("other", "1"))
	resume("install reinstreq half-installed")
	h.fail(api.OrderInstall, "dpkg cannot finish app (half-installed)", "apt-get install --reinstall app")
}

func TestSourcesOfRPMs(t *testing.T) {
	for file, want := range map[string]string{
		"lib-a-1.0-1.src.rpm": " ", "other-b-1.0-1.src.rpm": "other-b ", "lvm2-2.03-3.el9.src.rpm": "lvm2 2.03-3.el9", "(none)": " ",
	} {
		if p := withSourceRPM(api.InstalledPackage{Name: "lib-a", Version: "9:1.0-1"}, file); p.Source+" "+p.SourceVersion != want {
			t.Errorf("%s: %+v", file, p)
		}
	}
}

func TestAutomaticUpdates(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	expect := func(want string, files map[string]string) {
		t.Helper()
		packagetest.WriteBelow(t, root, files)
		var s api.Software
		p.findUnattendedUpgrades(managers["apt"], &s)
		p.findDnfAutomatic(&s)
		if s.AutomaticUpdates != want {
			t.Fatalf("with %q: got %q, want %q", files, s.AutomaticUpdates, want)
		}
	}
	const settings, daily, timers = "etc/apt/apt.conf.d/periodic", `APT::Periodic::Unattended-Upgrade "1";`, "etc/systemd/system/timers.target.wants/"
	expect("", map[string]string{settings: daily, "usr/bin/unattended-upgrade": ""})
	expect(api.UnattendedUpgrades, map[string]string{timers + "apt-daily-upgrade.timer": ""})
	expect("", map[string]string{settings: ""})
	expect("", map[string]string{settings: daily + `APT::Periodic::Enable "0";`})
	if err := os.Symlink(os.DevNull, filepath.Join(root, "etc/systemd/system/apt-daily-upgrade.service")); err != nil {
		t.Fatal(err)
	}
	expect("", map[string]string{settings: daily})

	expect("", map[string]string{timers + "dnf-automatic.timer": "", "etc/dnf/automatic.conf": "apply_updates = no\n"})
	expect(api.DnfAutomatic, map[string]string{"etc/dnf/automatic.conf": "apply_updates = yes\n"})
	expect(api.DnfAutomatic, map[string]string{timers + "dnf-automatic-install.timer": "", "etc/dnf/automatic.conf": ""})
}

func TestAptPatchStaysOnItsRelease(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("app", "1"), deb("chosen", "8"))
	root := h.packages.root
	packagetest.WriteBelow(t, root, map[string]string{"etc/os-release": "ID=demo\nVERSION_ID=1\nVERSION_CODENAME=one\n"})
	addArchive(t, root, "stable", `Origin: Demo\nCodename: two`, deb("app", "9"), deb("chosen", "9"))
	h.offer(deb("unrelated", "1"))
	h.fail(api.OrderPrepare, "it runs one, but apt would update app from two", root+"/stable")

	addArchive(t, root, "fixes", `Origin: Demo\nCodename: one-security`, deb("app", "2"), deb("chosen", "2"))
	h.offer(deb("unrelated", "1"))
	h.fail(api.OrderPrepare, "it runs one, but apt would update app from two", root+"/stable")

	// An administrator may take single packages from the other release.
	packagetest.WriteBelow(t, root, map[string]string{"etc/apt/preferences.d/pins": "Package: *\nPin: release n=two\nPin-Priority: 100\n"})
	h.instruction.All = true
	h.complete("app=2 chosen=9")
}
