package packages

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/host/driver/packages/packagetest"
	"muster.internal/internal/host/hosttest"
)

func TestCollectWithApt(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	if s := p.Collect(); s.UpdatesChecked || !strings.Contains(strings.Join(s.Unchecked, ""), "have not been downloaded") {
		t.Errorf("without lists: %+v", s)
	}
	const library = "Package: libdemo\nSource: demo\nVersion: "
	packagetest.OfferDebs(t, root, library+"1:1.0-1", "Package: held\nVersion: 1", "Package: meta\nVersion: 1", "Package: mapper\nSource: lvm (2.03)\nVersion: 1.02")
	for _, name := range []string{"libdemo", "held", "meta", "mapper"} {
		packagetest.MustInstall(t, p, name, "")
	}
	hosttest.Sh(t, "echo held hold | dpkg --root="+root+" --set-selections")
	if s := p.Collect(); !s.UpdatesChecked || s.SecuritySource || s.RefreshedAt.IsZero() || len(s.Updates) > 0 {
		t.Errorf("without a security archive: %+v", s)
	}

	// The release supersedes the fix of libdemo, and meta's installed version is itself a fix.
	packagetest.OfferDebs(t, root, library+"1:1.0-2", "Package: meta\nVersion: 1", "Package: held\nVersion: 2")
	hosttest.Sh(t, "cd "+root+" && cp -r repo fixes && cd fixes && "+
		`printf 'Label: Debian-Security\nDate: Thu, 01 Jan 2026 00:00:00 UTC\nSHA256:\n %s %s Packages\n' $(sha256sum <Packages | cut -c-64) $(wc -c <Packages) >Release`)
	packagetest.OfferDebs(t, root, library+"1:1.0-3", "Package: meta\nVersion: 2\nDepends: new", "Package: new\nVersion: 5", "Package: linux-image-amd64\nVersion: 6.1.9-1",
		"Package: linux-image-arm64\nVersion: 6.1.9-1")
	packagetest.WriteBelow(t, root, map[string]string{"etc/apt/sources.list.d/fixes.list": "deb [trusted=yes] file:" + root + "/fixes ./\n"})
	packagetest.MustRefresh(t, p)
	s := p.Collect()
	want := api.PackageList{
		Packages: []api.InstalledPackage{{Name: "dpkg", Arch: "amd64", Version: "1"}, {Name: "held", Arch: "all", Version: "1"},
			{Name: "libdemo", Arch: "all", Version: "1:1.0-1", Source: "demo"},
			{Name: "mapper", Arch: "all", Version: "1.02", Source: "lvm", SourceVersion: "2.03"}, {Name: "meta", Arch: "all", Version: "1"}},
		Updates: []api.PackageUpdate{{Name: "held", Arch: "all", Installed: "1", Version: "2", Security: true, Blocked: api.UpdateHeld},
			{Name: "libdemo", Arch: "all", Installed: "1:1.0-1", Version: "1:1.0-3", Security: true},
			{Name: "meta", Arch: "all", Installed: "1", Version: "2"}, {Name: "new", Arch: "all", Version: "5"}},
	}
	if d := cmp.Diff(want, s.PackageList); d != "" || !s.SecuritySource || s.UpdateCount != 3 || s.SecurityUpdates != 2 || s.NewestKernel != "6.1.9-1" {
		t.Errorf("%+v\n%s", s.SoftwareSummary, d)
	}

	if err := os.RemoveAll(filepath.Join(root, "fixes")); err != nil {
		t.Fatal(err)
	}
	err := p.Refresh()
	if after := p.Collect(); err == nil || after.RefreshError != err.Error() || after.RefreshedAt != s.RefreshedAt || after.FailingSince.IsZero() {
		t.Errorf("after the error %v: %+v", err, after.SoftwareSummary)
	}
}

func TestRebootReasons(t *testing.T) {
	p := &Driver{root: t.TempDir()}
	packagetest.WriteBelow(t, p.root, map[string]string{"boot/vmlinuz-6.1.0-9-amd64": "", "boot/vmlinuz-6.1.0-10-amd64": "", "boot/vmlinuz-6.1.0-11-rt-amd64": ""})
	if got := p.rebootReasons("6.1.0-10-amd64"); got != nil {
		t.Errorf("with the newest kernel: %q", got)
	}
	packagetest.WriteBelow(t, p.root, map[string]string{"run/reboot-required": "", "run/reboot-required.pkgs": "dbus\ndbus\n", installedFile: ""})
	want := []string{"kernel 6.1.0-10-amd64 is installed", "/run/reboot-required exists: dbus", installedReason}
	if got := p.rebootReasons("6.1.0-9-amd64"); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	for booted, want := range map[string]string{"6.1.37-1": "6.1.37-2", "6.1.37-2": ""} {
		packagetest.WriteBelow(t, p.root, map[string]string{"proc/sys/kernel/version": "#1 SMP Debian " + booted + " (2023-07-03)\n",
			"var/lib/dpkg/status": "Package: linux-image-6.1.0-10-amd64\nStatus: install ok installed\nArchitecture: all\nVersion: 6.1.37-2\n"})
		if got := p.newerKernel("6.1.0-10-amd64"); got != want {
			t.Errorf("after booting %s: got %q, want %q", booted, got, want)
		}
	}
}

func TestKernels(t *testing.T) {
	for name, c := range map[string]struct{ running, files, packages, image, newer, gap string }{
		"rebuilt release": {running: "6.12.9+deb13-cloud-amd64", files: "boot/vmlinuz-6.12.9+deb13.1-cloud-amd64", newer: "6.12.9+deb13.1-cloud-amd64"},
		"backports":       {running: "6.12.9+bpo-amd64", files: "boot/vmlinuz-6.12.43+deb12-amd64", newer: "6.12.43+deb12-amd64"},
		"systemd-boot":    {running: "5.14.0-427.el9.x86_64", files: "usr/lib/modules/5.14.0-427.13.1.el9_4.x86_64/vmlinuz", newer: "5.14.0-427.13.1.el9_4.x86_64"},
		"other page size": {running: "6.8.0-4-generic", files: "boot/vmlinuz-6.8.0-4-generic boot/vmlinuz-6.8.0-4-generic-64k"},
		"Alpine":          {running: "6.6.1-0-lts", files: "boot/vmlinuz-lts"},
		"container":       {running: "6.1.0-9-amd64", files: "boot/vmlinuz-6.1.0-10-amd64 run/systemd/container"},
		"muster's image":  {running: "6.1.0-9-amd64", files: "boot/vmlinuz-6.1.0-9-amd64 boot/vmlinuz-6.1.0-10-amd64", image: "debian-1", gap: "it comes from image debian-1"},
		"a host's kernel": {running: "6.1.0-host", files: "boot/vmlinuz-6.1.0-10-amd64", gap: "6.1.0-host is not among"},
		"metapackage":     {running: "6.1.0-9-amd64", files: "boot/vmlinuz-6.1.0-9-amd64", packages: "linux-image-6.1.0-9-amd64 linux-image-amd64"},
		"no metapackage":  {running: "6.1.0-9-amd64", files: "boot/vmlinuz-6.1.0-9-amd64", packages: "linux-image-6.1.0-9-amd64", gap: "no metapackage"},
	} {
		p, files := &Driver{root: t.TempDir(), image: c.image}, map[string]string{}
		for file := range strings.FieldsSeq(c.files) {
			files[file] = ""
		}
		for name := range strings.FieldsSeq(c.packages) {
			files["var/lib/dpkg/status"] += "Package: " + name + "\nStatus: install ok installed\nArchitecture: all\nVersion: 1\n\n"
		}
		packagetest.WriteBelow(t, p.root, files)
		if newer, gap := p.newerKernel(c.running), p.kernelGap(c.running); newer != c.newer || !strings.HasPrefix(gap, c.gap) || c.gap == "" && gap != "" {
			t.Errorf("%s: the newer kernel is %q, and the gap is %q", name, newer, gap)
		}
	}
}

func TestWatcherRefreshesDailyAndReportsChanges(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 1")
	packagetest.MustInstall(t, p, "tool", "")
	w, now := &Watcher{driver: *p}, time.Now()
	var s api.Software
	expect := func(when string, after time.Duration, news bool, updates int) {
		t.Helper()
		w.check(t.Context(), now.Add(after))
		result := w.Take()
		if result != nil {
			s = *result
		}
		if (result != nil) != news || s.UpdateCount != updates {
			t.Fatalf("%s: %+v", when, s)
		}
	}
	expect("at first", 0, true, 0)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 2")
	expect("within the day", 23*time.Hour, false, 0)
	expect("the next day", 25*time.Hour, true, 1)
	packagetest.MustInstall(t, p, "tool", "2")
	expect("after an update", 25*time.Hour, true, 0)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 3")
	w.Request(true)
	expect("on request", 25*time.Hour, true, 1)
}

func TestWatcherNoticesUnreadableSources(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 1")
	w, now := &Watcher{driver: *p}, time.Now()
	w.check(t.Context(), now)
	if s := w.Take(); s == nil || !s.UpdatesChecked {
		t.Fatalf("at first: %+v", s)
	}
	if err := os.WriteFile(root+"/etc/apt/sources.list", []byte("nonsense\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	w.check(t.Context(), now)
	if s := w.Take(); s == nil || s.UpdatesChecked {
		t.Errorf("after the sources broke: %+v", s)
	}
}

// It is not parallel, because a process has one cancelBackground.
func TestSilentMirrorDelaysNoChange(t *testing.T) {
	p, root := newAptFixture(t)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 1")
	mirror, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer mirror.Close()
	packagetest.WriteBelow(t, root, map[string]string{
		"etc/apt/apt.conf.d/direct":          "Acquire::http::Proxy \"DIRECT\";\nAcquire::http::Timeout \"3600\";\n",
		"etc/apt/sources.list.d/silent.list": "deb [trusted=yes] http://" + mirror.Addr().String() + "/ ./\n",
	})
	ctx, cancel := context.WithCancel(t.Context())
	w, done := &Watcher{driver: *p}, make(chan struct{})
	go func() { defer close(done); w.refreshIfDue(ctx, time.Now()) }()
	defer func() { cancel(); <-done }()
	request, err := mirror.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer request.Close()
	if err := os.Remove(filepath.Join(root, "etc/apt/sources.list.d/silent.list")); err != nil {
		t.Fatal(err)
	}
	p.wait = time.Minute
	packagetest.MustInstall(t, p, "tool", "")
}
