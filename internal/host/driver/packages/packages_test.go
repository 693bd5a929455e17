package packages

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api/resource"
	"muster.internal/internal/host/driver/packages/packagetest"
	"muster.internal/internal/host/hosttest"
)

func TestParseDpkg(t *testing.T) {
	got, err := parseDpkg(strings.NewReader(`Package: dpkg
Status: install ok installed
Architecture: amd64
Version: 1.21.22
Description: ` + strings.Repeat("a line that is longer than the reader's buffer ", 3000) + `Version: 8
 Version: 9

Package: held
Status: hold ok installed
Architecture: all
Version: 1:2~rc1-3

Package: leaving
Status: deinstall ok installed
Architecture: amd64
Version: 1

Package: gone
Status: deinstall ok config-files
Architecture: amd64
Version: 1

Package: half
Status: install ok half-configured
Architecture: amd64
Version: 1

Package: both
Status: install ok installed
Architecture: amd64
Version: 1

Package: both
Status: install ok installed
Architecture: i386
Version: 2

Package: foreign
Status: install ok installed
Architecture: i386
Version: 3`))
	if err != nil {
		t.Fatal(err)
	}
	want := map[string]string{"dpkg": "1.21.22", "dpkg:amd64": "1.21.22", "held": "1:2~rc1-3", "held:all": "1:2~rc1-3", "held:amd64": "1:2~rc1-3", "leaving": "1", "leaving:amd64": "1",
		"both": "1", "both:amd64": "1", "both:i386": "2", "foreign:i386": "3"}
	if d := cmp.Diff(want, got); d != "" {
		t.Error(d)
	}
}

func TestParseApk(t *testing.T) {
	got, err := parseApk(strings.NewReader("C:Q1=\nP:musl\nV:1.2.5-r9\nF:lib\nR:ld.so\n\nP:busybox\nV:1.37.0-r12\n"))
	if d := cmp.Diff(map[string]string{"musl": "1.2.5-r9", "busybox": "1.37.0-r12"}, got); d != "" || err != nil {
		t.Error(d, err)
	}
}

func FuzzParseDpkg(f *testing.F) {
	f.Add("Package: a\nStatus: install ok installed\nArchitecture: all\nVersion: 1\n")
	f.Fuzz(func(t *testing.T, text string) {
		all, err := parseDpkg(strings.NewReader(text))
		if err != nil {
			t.Error(err)
		}
		if !strings.Contains(text, "ok installed") && len(all) > 0 {
			t.Errorf("reported as installed without a status line: %v", all)
		}
	})
}

// newAptFixture returns a driver for a new packagetest.NewAptRoot, and that root directory.
func newAptFixture(t *testing.T) (*Driver, string) {
	t.Helper()
	root, environment := packagetest.NewAptRoot(t)
	return &Driver{name: "apt", root: root, environment: environment}, root
}

func TestApt(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 1.0", "Package: tool\nVersion: 2.0")
	if current, err := p.Read("tool"); current != nil || err != nil {
		t.Fatal(current, err)
	}
	packagetest.MustInstall(t, p, "tool", "") // the package lists are still empty
	if current, _ := p.Read("tool:all"); current[resource.FieldVersion] != "2.0" {
		t.Error(current)
	}
	packagetest.MustInstall(t, p, "tool", "1.0")
	// A locally modified file is kept without a prompt.
	conf := filepath.Join(root, "etc", "tool.conf")
	if err := os.WriteFile(conf, []byte("mine\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 3.0", "Package: rival\nVersion: 1\nConflicts: tool", "Package: real\nVersion: 1\nProvides: virtual",
		"Package: asks\nVersion: 1\n#!/bin/sh\nread answer && exit 7\n[ \"$DEBIAN_FRONTEND\" = noninteractive ]\n", "Package: fails\nVersion: 1\n#!/bin/sh\nexit 9\n")
	p.refreshed = false
	packagetest.MustInstall(t, p, "tool", "3.0")
	if b, _ := os.ReadFile(conf); string(b) != "mine\n" {
		t.Errorf("%s", b)
	}
	packagetest.MustInstall(t, p, "asks", "")
	packagetest.ExpectInstallError(t, p, "rival", "", "remove")
	packagetest.ExpectInstallError(t, p, "virtual", "", "virtual package")
	packagetest.ExpectInstallError(t, p, "nowhere", "", "cannot install nowhere: the package index has no package")
	packagetest.ExpectInstallError(t, p, "fails", "", "fails")
	if current, err := p.Read("fails"); current != nil || err != nil {
		t.Errorf("a failed package reads as %v, %v", current, err)
	}
}

func TestAptReplacesOnlyNamedPackages(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	const daemon = "\nVersion: 1\nProvides: time-daemon\nConflicts: time-daemon"
	packagetest.OfferDebs(t, root, "Package: timesyncd"+daemon, "Package: chrony"+daemon, "Package: addon\nVersion: 1\nDepends: timesyncd", "Package: bystander\nVersion: 1")
	packagetest.MustInstall(t, p, "addon", "")
	packagetest.MustInstall(t, p, "bystander", "")
	installed := func() (names []string) {
		for _, name := range []string{"timesyncd", "addon", "bystander", "chrony"} {
			if state, _ := p.Read(name); state != nil {
				names = append(names, name)
			}
		}
		return names
	}

	err := packagetest.Install(p, &resource.Package{Name: "chrony", Replaces: []string{"timesyncd"}})
	if want := `would remove addon; to allow that, declare it with "replaces: [timesyncd, addon]"`; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want one containing %q", err, want)
	}
	if d := cmp.Diff([]string{"timesyncd", "addon", "bystander"}, installed()); d != "" {
		t.Errorf("after the refused install: %s", d)
	}

	// A named package that does not conflict stays.
	if err := packagetest.Install(p, &resource.Package{Name: "chrony", Replaces: []string{"timesyncd", "addon", "bystander", "absent"}}); err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff([]string{"bystander", "chrony"}, installed()); d != "" {
		t.Errorf("after the install: %s", d)
	}
}

func TestAptReportsFailedIndexRefresh(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 1")
	for name, text := range map[string]string{
		"etc/apt/sources.list":       "deb [trusted=yes] http://127.0.0.1:1/debian ./\ndeb [trusted=yes] file:" + root + "/repo ./\n",
		"etc/apt/apt.conf.d/retries": "Acquire::Retries \"0\";\nAcquire::http::Proxy \"DIRECT\";\n",
	} {
		if err := os.WriteFile(filepath.Join(root, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	packagetest.MustInstall(t, p, "tool", "") // from the repository that works
	packagetest.ExpectInstallError(t, p, "chrony", "", "refreshing the package index failed", "Failed to fetch http://127.0.0.1:1/debian")
}

func TestAptHeldPackage(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 1.0", "Package: tool\nVersion: 2.0")
	packagetest.MustInstall(t, p, "tool", "1.0")
	hold := exec.Command("dpkg", "--root="+root, "--set-selections")
	hold.Stdin = strings.NewReader("tool hold\n")
	if out, err := hold.CombinedOutput(); err != nil {
		t.Fatalf("%s", out)
	}
	p.installed = nil
	if current, err := p.Read("tool"); err != nil || current[resource.FieldVersion] != "1.0" {
		t.Errorf("a held package reads as %v, %v", current, err)
	}
	packagetest.ExpectInstallError(t, p, "tool", "2.0", "Held packages")
}

// A killed dpkg leaves pending updates behind.
func TestAptInterrupted(t *testing.T) {
	t.Parallel()
	p, root := newAptFixture(t)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 1.0", "Package: other\nVersion: 1.0")
	packagetest.MustInstall(t, p, "tool", "")
	status, err := os.ReadFile(filepath.Join(root, "var/lib/dpkg/status"))
	if err != nil {
		t.Fatal(err)
	}
	half := strings.Replace(string(status), "ok installed", "ok unpacked", 1)
	if err := os.WriteFile(filepath.Join(root, "var/lib/dpkg/updates/0000"), []byte(half), 0o644); err != nil {
		t.Fatal(err)
	}
	packagetest.MustInstall(t, p, "other", "")
	if current, _ := p.Read("tool"); current == nil {
		t.Error("the interrupted run was not completed")
	}
}

func TestAptLocked(t *testing.T) {
	p, root := newAptFixture(t)
	packagetest.OfferDebs(t, root, "Package: tool\nVersion: 1.0")
	packagetest.MustInstall(t, p, "tool", "")
	// Another process must hold the lock, since a process never waits for its own.
	hosttest.RequirePrograms(t, "python3")
	lock := filepath.Join(root, "var/lib/dpkg/lock-frontend")
	holder := exec.Command("python3", "-c", "import fcntl,sys;f=open(sys.argv[1],'w');fcntl.lockf(f,fcntl.LOCK_EX);print('held',flush=True);sys.stdin.read()", lock)
	in, _ := holder.StdinPipe()
	out, _ := holder.StdoutPipe()
	if err := holder.Start(); err != nil {
		t.Fatal(err)
	}
	out.Read(make([]byte, 5))
	saved := managers["apt"]
	quick := *saved
	quick.install = slices.Concat(saved.install, []string{"-o", "DPkg::Lock::Timeout=0"})
	managers["apt"] = &quick
	defer func() { managers["apt"] = saved }()
	packagetest.ExpectInstallError(t, p, "tool", "", fmt.Sprintf("locked by process %d (python3)", holder.Process.Pid))
	go func() {
		time.Sleep(lockRetryDelay / 2)
		in.Close()
	}()
	p.wait = time.Minute
	packagetest.MustInstall(t, p, "tool", "")
	holder.Wait()
}

func TestLockHolder(t *testing.T) {
	root := t.TempDir()
	if got := lockHolder(root, []string{"/no"}); !strings.Contains(got, "an unknown process") {
		t.Error(got)
	}
	os.WriteFile(filepath.Join(root, "pid"), fmt.Appendf(nil, "%d\n", os.Getpid()), 0o600)
	if got := lockHolder(root, []string{"/no", "/pid"}); !strings.HasPrefix(got, fmt.Sprintf("process %d (", os.Getpid())) {
		t.Error(got)
	}
	os.WriteFile(filepath.Join(root, "stale"), nil, 0o600)
	if got := lockHolder(root, []string{"/stale"}); !strings.Contains(got, "check for a stale "+root+"/stale)") {
		t.Error(got)
	}
}

func TestPackageManagerUsesProxy(t *testing.T) {
	t.Setenv("HTTP_PROXY", "http://u:hunter2@proxy.example:3128")
	t.Setenv("NO_PROXY", "a.example, b.example")
	out, err := new(Driver).run(new(manager), []string{"sh", "-c", `echo "$http_proxy $no_proxy"`})
	if want := "http://u:xxxxx@proxy.example:3128 a.example,b.example,localhost,127.0.0.1\n"; out != want || err != nil {
		t.Errorf("%q, %v; want %q", out, err, want)
	}
}

func TestSummarize(t *testing.T) {
	for out, want := range map[string]string{
		"Reading package lists...\nSetting up a (1) ...\ndpkg: error processing package a (--configure):\n script returned 9\nErrors were encountered while processing:\n a\nE: dpkg failed\n": "dpkg: error processing package a (--configure): script returned 9",
		"Some packages could not be installed.\n\nThe following packages have unmet dependencies:\n a : Depends: b (= 1)\nE: Unable to correct problems\n":                                     "unmet dependencies: a : Depends: b (= 1)",
		"E: " + strings.Repeat("x", 500): strings.Repeat("x", 200) + "…",
	} {
		if got := summarize(out); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
